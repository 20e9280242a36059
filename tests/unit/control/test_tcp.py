"""At which address a node and its workers listen, by what the seeds say."""

import socket

import pytest

from elaswave.control.service import tcp

ROUTES = {"10.0.0.2": "10.0.0.1", "127.0.0.1": "127.0.0.1", tcp.OUTSIDE[0]: "10.9.9.9"}
NAMES = {"own-name": "127.0.0.1", "localhost": "127.0.0.1", "other": "10.0.0.2"}


class Probe:
    """A socket on a host whose own name stands for loopback in /etc/hosts."""

    def __init__(self, *_: object) -> None:
        self.own = ""

    def connect(self, there: tuple[str, int]) -> None:
        if there[0] not in {*NAMES, *ROUTES}:
            raise socket.gaierror("no such host")
        self.own = ROUTES[NAMES.get(there[0], there[0])]

    def getsockname(self) -> tuple[str, int]:
        return self.own, 1

    def __enter__(self) -> Probe:
        return self

    def __exit__(self, *_: object) -> None: ...


@pytest.mark.parametrize(
    ("seeds", "address"),
    [
        (["127.0.0.1"], "127.0.0.1"),
        (["localhost"], "127.0.0.1"),
        (["10.0.0.2"], "10.0.0.1"),
        (["own-name", "other"], "10.0.0.1"),
        (["own-name"], "10.9.9.9"),
        (["nowhere", "other"], "10.0.0.1"),
        (["nowhere"], None),
    ],
)
def test_own_address(monkeypatch: pytest.MonkeyPatch, seeds: list[str], address: str | None) -> None:
    monkeypatch.setattr(socket, "socket", Probe)
    assert tcp.own_address([(seed, 29400) for seed in seeds]) == address


def test_a_name_that_nobody_knows_is_this_host_if_it_calls_itself_so(monkeypatch: pytest.MonkeyPatch) -> None:
    def create_server(address: tuple[str, int], **_: object) -> socket.socket:
        if address[0] != "0.0.0.0":
            raise OSError(socket.EAI_AGAIN, "Temporary failure in name resolution")  # as socket.create_server does
        return socket.socket()

    monkeypatch.setattr(socket, "create_server", create_server)
    monkeypatch.setattr(socket, "gethostname", lambda: "own-name")
    listener = tcp.listen_on_seed(("own-name", 29400))
    listener.close()
    assert tcp.listen_on_seed(("other", 29400)) is None
