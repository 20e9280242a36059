"""Asks a cloud's metadata service whether this spot machine is about to be taken back."""

import json
import threading
import time
from collections.abc import Callable, Mapping
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException
from urllib.parse import urlsplit

from elaswave.base.log import agent_log

ASK_EVERY_S = 1.0  # Google and Azure give 30 s of notice
TIMEOUT_S = 2.0
ANSWER_BYTES_MAX = 1 << 16
FAILURES_UNTIL_WARNING = 5  # the user is told after this many failures in a row


def _request(url: str, method: str, path: str, headers: Mapping[str, str], *, may_be_missing: bool = False) -> str:
    """The body of the answer; empty for a 404 if `may_be_missing`. Uses no proxy: the service is link-local."""
    connection = HTTPConnection(urlsplit(url).netloc, timeout=TIMEOUT_S)
    try:
        connection.request(method, path, headers=dict(headers))
        response = connection.getresponse()
        if may_be_missing and response.status == HTTPStatus.NOT_FOUND:
            return ""
        if response.status != HTTPStatus.OK:
            raise HTTPException(f"{path} answers with status {response.status}")
        return response.read(ANSWER_BYTES_MAX).decode().strip()
    finally:
        connection.close()


def _has_aws_notice(url: str) -> bool:
    token = _request(url, "PUT", "/latest/api/token", {"X-aws-ec2-metadata-token-ttl-seconds": "60"})
    headers = {"X-aws-ec2-metadata-token": token}
    return bool(_request(url, "GET", "/latest/meta-data/spot/instance-action", headers, may_be_missing=True))


def _has_gcp_notice(url: str) -> bool:
    return _request(url, "GET", "/computeMetadata/v1/instance/preempted", {"Metadata-Flavor": "Google"}) == "TRUE"


def _has_azure_notice(url: str) -> bool:
    """Azure's events are also about other machines of the same group, so look for this machine's name."""
    headers = {"Metadata": "true"}
    events = json.loads(_request(url, "GET", "/metadata/scheduledevents?api-version=2020-07-01", headers))["Events"]
    preempted = [name for event in events if event["EventType"] == "Preempt" for name in event["Resources"]]
    name_path = "/metadata/instance/compute/name?api-version=2021-12-13&format=text"
    return bool(preempted) and _request(url, "GET", name_path, headers) in preempted


HAS_NOTICE: Mapping[str, Callable[[str], bool]] = {
    "aws": _has_aws_notice,
    "gcp": _has_gcp_notice,
    "azure": _has_azure_notice,
}
"""By cloud: whether the service at a URL has given notice."""


def watch(cloud: str, url: str) -> threading.Event:
    """Ask in a thread until the cloud gives notice; returns what is set then."""
    notice = threading.Event()
    threading.Thread(target=_poll_until_notice, args=(cloud, url, notice), name="elaswave-spot", daemon=True).start()
    return notice


def _poll_until_notice(cloud: str, url: str, notice: threading.Event) -> None:
    failures = 0
    while True:
        try:
            if HAS_NOTICE[cloud](url):
                notice.set()
                return
            failures = 0
        except (OSError, HTTPException, ValueError, LookupError, TypeError) as error:
            failures += 1
            if failures == FAILURES_UNTIL_WARNING:
                remedy = "a notice would be missed; check elasticity.spot_cloud"
                agent_log.warning("%s does not answer as %s does (%s): %s", url, cloud, error, remedy)
        time.sleep(ASK_EVERY_S)
