"""TLS between nodes: encrypted, bound to the job's secret, refused to those without it; bad files are named."""

import pytest
from support.certificates import needs_openssl, openssl, own_certificate, signed_certificate

from elaswave.config import from_mapping
from elaswave.control.protocol.messages import Pulse
from elaswave.control.protocol.tls import Tls
from elaswave.control.protocol.wire import Channel
from elaswave.errors import AuthenticationError, ConfigError, ProtocolError, TlsError

SECRET = b"s" * 32

pytestmark = needs_openssl


@pytest.fixture(scope="module")
def files(tmp_path_factory):
    """Two certificates of their own, an authority, and two that it has signed."""
    folder = tmp_path_factory.mktemp("certificates")
    made = {name: own_certificate(folder, name) for name in ("one", "two", "authority")}
    return made | {name: signed_certificate(folder, name, made["authority"]) for name in ("member", "other")}


def channel(tls, *, initiator, secret=SECRET):
    tunnel = None if tls is None else tls.tunnel(initiator=initiator)
    return Channel(secret, initiator=initiator, context=b"node", tunnel=tunnel)


def talk(one, other, seen=None):
    """Carry bytes to and fro until nothing moves; returns what the second has received."""
    got = []
    while one.outgoing or other.outgoing:
        for source, target in ((one, other), (other, one)):
            data = bytes(source.outgoing)
            source.outgoing.clear()
            if seen is not None:
                seen += data
            messages = target.receive(data) if data else []
            if target is other:
                got += messages
    return got


def test_messages_arrive_and_are_encrypted(files):
    one, other = channel(Tls(*files["one"]), initiator=True), channel(Tls(*files["two"]), initiator=False)
    seen, said = bytearray(), [Pulse(stage="forward"), Pulse(stage="backward" * 5000)]
    for message in said:
        one.send(message)
    assert talk(one, other, seen) == said
    assert b"forward" not in seen


def test_an_authority_vouches_for_both_sides(files):
    authority = files["authority"][0]
    one, other = (Tls(*files[name], authority) for name in ("member", "other"))
    talk(channel(one, initiator=True), end := channel(other, initiator=False))
    assert end.ready


@pytest.mark.parametrize("initiator", [True, False])
def test_a_certificate_of_another_authority_is_refused(files, initiator):
    """Whoever dials."""
    member, stranger = Tls(*files["member"], files["authority"][0]), Tls(*files["one"])
    one, other = channel(member, initiator=initiator), channel(stranger, initiator=not initiator)
    with pytest.raises(TlsError, match="tls_authority"):
        talk(one, other)
    assert not one.ready


def test_another_secret_is_refused(files):
    tls = Tls(*files["one"])
    with pytest.raises(AuthenticationError, match="secret"):
        talk(channel(tls, initiator=True), channel(tls, initiator=False, secret=b"t" * 32))


def pass_on(one, other, middle):
    """Somebody in between who decrypts everything, and passes on every byte of both sides' proofs."""
    to_one, to_other = middle.tunnel(initiator=False), middle.tunnel(initiator=True)
    held = {to_one: b"", to_other: b""}
    for _ in range(10):
        for end, near, far in ((one, to_one, to_other), (other, to_other, to_one)):
            end.receive(near.outgoing())
            held[far] += near.receive(bytes(end.outgoing))
            end.outgoing.clear()
            if far.up and held[far]:
                far.send(held[far])
                held[far] = b""


def test_a_man_in_the_middle_is_refused(files):
    one, other = channel(Tls(*files["one"]), initiator=True), channel(Tls(*files["one"]), initiator=False)
    with pytest.raises(AuthenticationError, match="secret"):
        pass_on(one, other, Tls(*files["two"]))


@pytest.mark.parametrize("initiator", [True, False])
def test_with_and_without_tls_both_sides_are_told(files, initiator):
    """There is no way down to a connection without it."""
    one, other = channel(Tls(*files["one"]), initiator=initiator), channel(None, initiator=not initiator)
    with pytest.raises(TlsError, match="does not use TLS"):
        one.receive(bytes(other.outgoing))
    with pytest.raises(TlsError, match="uses TLS"):
        other.receive(bytes(one.outgoing))


def test_an_older_version_is_refused(files):
    import ssl

    old = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    old.check_hostname, old.verify_mode, old.maximum_version = False, ssl.CERT_NONE, ssl.TLSVersion.TLSv1_2
    incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
    with pytest.raises(ssl.SSLWantReadError):
        old.wrap_bio(incoming, outgoing).do_handshake()
    with pytest.raises(ProtocolError, match="unsupported protocol"):
        channel(Tls(*files["one"]), initiator=False).receive(outgoing.read())


def test_files_that_cannot_be_used_are_named(files, tmp_path):
    certificate, key = files["one"]
    empty, locked, public = tmp_path / "empty.pem", tmp_path / "locked.key", tmp_path / "public.key"
    empty.write_text("nothing")
    public.write_text(key.read_text())
    public.chmod(0o644)
    openssl("pkcs8", "-topk8", "-in", key, "-out", locked, "-passout", "pass:word", "-v2", "aes-256-cbc")
    locked.chmod(0o600)
    for arguments, told in (
        ((tmp_path / "no", key), r"tls_certificate = .*/no'.*No such file"),
        ((certificate, tmp_path / "no"), r"tls_key = .*/no'.*No such file"),
        ((empty, key), "tls_certificate = .*not a PEM certificate"),
        ((certificate, public), "chmod 600"),
        ((certificate, files["two"][1]), "does not match"),
        ((certificate, locked), "has a passphrase"),
        ((certificate, key, empty), "tls_authority = .*not a PEM certificate"),
    ):
        with pytest.raises(ConfigError, match=told):
            Tls(*arguments)


@pytest.mark.parametrize("given", [{"tls_certificate": "a"}, {"tls_key": "a"}, {"tls_authority": "a"}])
def test_one_file_needs_the_others(given):
    with pytest.raises(ConfigError, match=r"elasticity\.tls_"):
        from_mapping({"elasticity": given})


def test_without_files_there_is_no_tls():
    assert Tls.from_settings(from_mapping({}).elasticity) is None
