"""Asks a cloud's metadata service whether this spot machine is about to be taken back.

Azure's first answer may take two minutes.
"""

import json
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import closing
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException
from urllib.parse import urlsplit

from elaswave.base.log import agent_log

NOTICE_S = {"aws": 120.0, "gcp": 30.0, "azure": 30.0}  # from the notice until the machine is taken back
ASK_EVERY_S = 1.0
TIMEOUT_S = 2.0
AZURE_FIRST_ANSWER_S = 150.0  # the first request starts the service of scheduled events, in up to two minutes
ANSWER_BYTES_MAX = 1 << 16
FAILURES_UNTIL_WARNING = 5  # the user is told after this many failures in a row


def _request(
    url: str, method: str, path: str, headers: Mapping[str, str], *, may_be_missing: bool = False, wait_s: float = 0.0
) -> str:
    """Send a request to the metadata service, and return the body of its answer; empty for a 404 if `may_be_missing`.

    No proxy is used: the service is link-local.

    `wait_s`: the timeout for an answer that may be slow, once the service has accepted the connection.
    """
    with closing(HTTPConnection(urlsplit(url).netloc, timeout=TIMEOUT_S)) as connection:
        connection.request(method, path, headers=dict(headers))
        connection.sock.settimeout(wait_s or TIMEOUT_S)
        response = connection.getresponse()
        if may_be_missing and response.status == HTTPStatus.NOT_FOUND:
            return ""
        if response.status != HTTPStatus.OK:
            raise HTTPException(f"{path} answers with status {response.status}")
        return response.read(ANSWER_BYTES_MAX).decode().strip()


def _has_aws_notice(url: str, _is_first: bool) -> bool:
    """Return whether the AWS metadata service at `url` says that this spot instance is about to be taken back."""
    try:
        token = _request(url, "PUT", "/latest/api/token", {"X-aws-ec2-metadata-token-ttl-seconds": "60"})
    except TimeoutError:  # AWS sends the token with a limit on network hops, and a container's bridge is one more
        remedy = "aws ec2 modify-instance-metadata-options --http-put-response-hop-limit 2"
        raise TimeoutError(f"no token has come; in a container, the instance needs `{remedy}`") from None
    headers = {"X-aws-ec2-metadata-token": token}
    return bool(_request(url, "GET", "/latest/meta-data/spot/instance-action", headers, may_be_missing=True))


def _has_gcp_notice(url: str, _is_first: bool) -> bool:
    return _request(url, "GET", "/computeMetadata/v1/instance/preempted", {"Metadata-Flavor": "Google"}) == "TRUE"


def _has_azure_notice(url: str, is_first: bool) -> bool:
    """Return whether Azure has scheduled the preemption of this machine.

    Its events are also about other machines of the same group, so this machine's name must be in one.
    """
    headers = {"Metadata": "true"}
    events_path = "/metadata/scheduledevents?api-version=2020-07-01"
    events = json.loads(_request(url, "GET", events_path, headers, wait_s=is_first * AZURE_FIRST_ANSWER_S))["Events"]
    preempted = [name for event in events if event["EventType"] == "Preempt" for name in event["Resources"]]
    name_path = "/metadata/instance/compute/name?api-version=2021-12-13&format=text"
    return bool(preempted) and _request(url, "GET", name_path, headers) in preempted


HAS_NOTICE: Mapping[str, Callable[[str, bool], bool]] = {
    "aws": _has_aws_notice,
    "gcp": _has_gcp_notice,
    "azure": _has_azure_notice,
}
"""By cloud, a function that returns whether the service at a URL has given notice. Its flag says that the service has
never answered before."""


def watch(cloud: str, url: str) -> threading.Event:
    """Poll the cloud's metadata service in a thread; return an event that is set when the cloud gives notice."""
    notice = threading.Event()
    threading.Thread(target=_poll_until_notice, args=(cloud, url, notice), name="elaswave-spot", daemon=True).start()
    return notice


def _poll_until_notice(cloud: str, url: str, notice: threading.Event) -> None:
    """Ask the cloud each second until it announces this machine's preemption, then set `notice`.

    The user is warned if the metadata service keeps failing.
    """
    failures = 0
    is_first = True
    while True:
        try:
            if HAS_NOTICE[cloud](url, is_first):
                notice.set()
                return
            failures = 0
            is_first = False
        except (OSError, HTTPException, ValueError, LookupError, TypeError) as error:
            failures += 1
            if failures == FAILURES_UNTIL_WARNING:
                remedy = "a notice would be missed; check elasticity.spot_cloud"
                agent_log.warning("%s does not answer as %s does (%s): %s", url, cloud, error, remedy)
        time.sleep(ASK_EVERY_S)
