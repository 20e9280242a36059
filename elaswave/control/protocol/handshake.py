"""Who may talk: mutual authentication by the job's secret, where the secret comes from, and TLS between nodes.

Both send a nonce, then both send HMAC-SHA256(secret, direction, context, both nonces). A tag can't be replayed (fresh
nonces) or reflected to its sender (direction). The keys for the messages that follow are derived from the same nonces.
"""

import hashlib
import hmac
import os
import secrets
import ssl
import stat
from pathlib import Path
from typing import TYPE_CHECKING, Self

from elaswave.base.files import write_file
from elaswave.errors import AuthenticationError, ConfigError, LaunchError, TlsError

if TYPE_CHECKING:
    from elaswave.config import Elasticity


WORKER_CONTEXT = b"worker"  # of connections between a worker and its node
MAGIC = b"ElasWav3"  # ends with the protocol version, so that incompatible releases detect each other at once
NONCE_BYTES = 16
HELLO_BYTES = len(MAGIC) + NONCE_BYTES
TAG_BYTES = 32


class Handshake:
    """One side of the handshake: send `hello()` and what `receive` returns, until `done`; `context` must be equal."""

    def __init__(self, secret: bytes, *, initiator: bool, context: bytes) -> None:
        self._secret = secret
        self._initiator = initiator
        self._context = context
        self._nonce = secrets.token_bytes(NONCE_BYTES)
        self._peer_nonce: bytes | None = None
        self._buffer = bytearray()
        self.done = False

    def hello(self) -> bytes:
        return MAGIC + self._nonce

    @property
    def wanted_bytes(self) -> int:
        if self.done:
            return 0
        return (HELLO_BYTES if self._peer_nonce is None else TAG_BYTES) - len(self._buffer)

    def receive(self, data: bytes) -> bytes | None:
        if len(data) > self.wanted_bytes:
            raise AuthenticationError("the peer sent more bytes than the handshake has")
        self._buffer += data
        if self.wanted_bytes:
            return None
        message = bytes(self._buffer)
        self._buffer.clear()
        if self._peer_nonce is None:
            return self._answer(message)
        if not hmac.compare_digest(message, self._tag(not self._initiator)):
            raise AuthenticationError("the peer does not know the job's secret")
        self.done = True
        return None

    def _answer(self, message: bytes) -> bytes:
        if not message.startswith(MAGIC):
            raise AuthenticationError("the peer speaks another protocol or another version of it")
        self._peer_nonce = message[len(MAGIC) :]
        return self._tag(self._initiator)

    def key(self, *, own: bool) -> bytes:
        return self._digest(b"I" if own == self._initiator else b"R")

    def _tag(self, by_initiator: bool) -> bytes:
        return self._digest(b"i" if by_initiator else b"r")

    def _digest(self, direction: bytes) -> bytes:
        assert self._peer_nonce is not None
        first = self._nonce
        second = self._peer_nonce
        if not self._initiator:
            first, second = second, first
        size = len(self._context).to_bytes(4, "big")
        return hmac.digest(self._secret, direction + size + self._context + first + second, hashlib.sha256)


# The secret by which the processes of one job authenticate each other; never in arguments, logs or run folders.

VARIABLE = "ELASWAVE_SECRET"
FILE_VARIABLE = "ELASWAVE_SECRET_FILE"
BYTES_MIN = 16
NO_FILE = "cannot make"  # begins the one `problem` that a job on one machine doesn't have
REMEDY = "run: chmod 600 {path} (a Secret of Kubernetes: defaultMode 0440, and fsGroup for the pod)"


def job_secret(run_id: str) -> bytes:
    """The key of job `run_id`: 32 bytes, derived from the base secret with HMAC-SHA256.

    The base secret is `ELASWAVE_SECRET`, else the content of the file `ELASWAVE_SECRET_FILE`, else that of
    `~/.config/elaswave/secret`, which is created on first use.
    """
    return hmac.digest(_base_secret(), b"elaswave job " + run_id.encode(), hashlib.sha256)


def variables_on_one_machine() -> dict[str, str]:
    """Variables for a job that no other machine joins: a secret of its own, if this user can't have a file with one."""
    if os.environ.get(VARIABLE) or os.environ.get(FILE_VARIABLE):
        return {}
    try:
        _create(_own_file())
    except LaunchError:
        return {VARIABLE: secrets.token_hex(32)}
    return {}


def problem() -> str:
    """Why this user has no usable secret; empty when there is one or it can be created. Creates no file."""
    try:
        if os.environ.get(VARIABLE) or os.environ.get(FILE_VARIABLE) or (own := _own_file()).exists():
            _base_secret()
            return ""
    except LaunchError as error:
        return str(error)
    there = next(folder for folder in own.parents if folder.exists())
    return "" if os.access(there, os.W_OK) else f"{NO_FILE} {own}: {there} cannot be written"


def _own_file() -> Path:
    try:
        return Path.home() / ".config" / "elaswave" / "secret"
    except RuntimeError as error:
        message = f"this user has no home directory; set HOME, or set {VARIABLE} to a secret"
        raise LaunchError(message) from error


def _base_secret() -> bytes:
    given = os.environ.get(VARIABLE)
    if given:
        return _long_enough(given.encode(), VARIABLE)
    path = os.environ.get(FILE_VARIABLE)
    if path:
        return _read(Path(path), FILE_VARIABLE)
    own = _own_file()
    _create(own)
    return _read(own, "the secret of this user")


def is_open(state: os.stat_result) -> bool:
    """Whether a file's mode lets others than its owner access it; root's files may be readable by their group."""
    allowed = stat.S_IRGRP if state.st_uid == 0 else 0
    return bool(state.st_mode & (stat.S_IRWXG | stat.S_IRWXO) & ~allowed)


def _long_enough(value: bytes, source: str) -> bytes:
    value = value.strip()
    if len(value) < BYTES_MIN:
        raise LaunchError(f"{source} has {len(value)} bytes; use at least {BYTES_MIN} random bytes")
    return value


def _read(path: Path, source: str) -> bytes:
    try:
        with path.open("rb") as file:
            state = os.fstat(file.fileno())
            value = file.read(4096)
    except OSError as error:
        raise LaunchError(f"{source}: cannot read {path}: {error.strerror}") from error
    if is_open(state):
        raise LaunchError(f"{source}: other users can read {path}; {REMEDY.format(path=path)}")
    return _long_enough(value, f"{source} ({path})")


def _create(path: Path) -> None:
    """Create the file with a random secret if it is missing; of several concurrent processes, one wins."""
    if path.exists():
        return

    def write_secret(hidden: Path) -> None:
        hidden.touch(mode=0o600, exist_ok=False)  # others can't read it at any time
        hidden.write_text(secrets.token_hex(32) + "\n")

    try:
        path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        write_file(path, write_secret, is_durable=True, overwrites=False)
    except OSError as error:
        raise LaunchError(
            f"cannot create {path}: {error.strerror}; set {VARIABLE} to a secret or {FILE_VARIABLE} to its file"
        ) from error


FILE_BYTES_MAX = 1 << 20
RECORD_HEADS = (b"\x15\x03", b"\x16\x03")  # the first bytes of a TLS alert and of a TLS handshake
WRONG_VERSION = b"\x15\x03\x03\x00\x02\x02\x46"
"""A TLS alert, sent unencrypted to a peer without TLS, by which it recognizes that this side uses TLS."""


class Tls:
    """A node's TLS settings, from PEM files; only TLS 1.3 is allowed.

    `authority` has the CA certificates for all nodes, checked in both directions. When None, nodes authenticate by the
    job's secret alone; its proof covers the certificate, which rules out a man in the middle.
    """

    def __init__(self, certificate: Path, key: Path, authority: Path | None = None) -> None:
        first = _read_pem("elasticity.tls_certificate", certificate)
        _read_pem("elasticity.tls_key", key)
        if is_open(key.stat()):
            raise ConfigError("elasticity.tls_key", str(key), f"other users can read it; {REMEDY.format(path=key)}")
        try:
            own = first[first.index(ssl.PEM_HEADER) : first.index(ssl.PEM_FOOTER) + len(ssl.PEM_FOOTER)]
            self.digest = hashlib.sha256(ssl.PEM_cert_to_DER_cert(own)).digest()
        except ValueError:
            raise ConfigError("elasticity.tls_certificate", str(certificate), "is not a PEM certificate") from None
        self._contexts = {
            initiator: self._context(initiator, certificate, key, authority) for initiator in (True, False)
        }

    @classmethod
    def from_settings(cls, settings: "Elasticity") -> Self | None:
        if not settings.tls_certificate:
            return None
        authority = Path(settings.tls_authority) if settings.tls_authority else None
        return cls(Path(settings.tls_certificate), Path(settings.tls_key), authority)

    @staticmethod
    def _context(initiator: bool, certificate: Path, key: Path, authority: Path | None) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT if initiator else ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.check_hostname = False  # nodes have no fixed names; the secret, or the authority, authenticates them
        context.verify_mode = ssl.CERT_NONE if authority is None else ssl.CERT_REQUIRED
        try:
            context.load_cert_chain(certificate, key, password=lambda: "")
        except (OSError, ValueError) as error:
            problem = f"does not match {certificate}, or has a passphrase ({_reason(error)})"
            raise ConfigError("elasticity.tls_key", str(key), problem) from error
        if authority is not None:
            _read_pem("elasticity.tls_authority", authority)
            try:
                context.load_verify_locations(authority)
            except (OSError, ValueError) as error:
                problem = f"is not a PEM certificate ({_reason(error)})"
                raise ConfigError("elasticity.tls_authority", str(authority), problem) from error
        if not initiator:
            context.num_tickets = 0
        return context

    def tunnel(self, *, initiator: bool) -> "Tunnel":
        return Tunnel(self._contexts[initiator], initiator=initiator, own=self.digest)


class Tunnel:
    """One side of a TLS connection without its socket: takes received bytes, returns bytes to send."""

    def __init__(self, context: ssl.SSLContext, *, initiator: bool, own: bytes) -> None:
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=not initiator)
        self._initiator = initiator
        self._own = own
        self._head = b""
        self.up = False
        if initiator:
            self._shake_hands()

    @property
    def binding(self) -> bytes:
        """`tls-server-end-point` of RFC 5929: equal on both sides unless there is a man in the middle."""
        if not self._initiator:
            return self._own
        return hashlib.sha256(self._tls.getpeercert(binary_form=True) or b"").digest()

    def outgoing(self) -> bytes:
        return self._outgoing.read()

    def send(self, data: bytes) -> None:
        """Encrypt data; allowed only once the tunnel is up."""
        self._tls.write(data)

    def receive(self, data: bytes) -> bytes:
        if len(self._head) < 2:
            self._check_head(data)
        self._incoming.write(data)
        try:
            if not self.up:
                self._shake_hands()
            return self._read() if self.up else b""
        except ssl.SSLError as error:
            raise TlsError(
                f"TLS failed: {_reason(error)}; give all nodes certificates signed by elasticity.tls_authority"
            ) from None

    def _check_head(self, data: bytes) -> None:
        self._head += data[: 2 - len(self._head)]
        if not any(head.startswith(self._head) for head in RECORD_HEADS):
            self._outgoing.write(WRONG_VERSION)
            raise TlsError("the peer does not use TLS; set elasticity.tls_certificate on all nodes, or on none")

    def _shake_hands(self) -> None:
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            return
        self.up = True

    def _read(self) -> bytes:
        parts: list[bytes] = []
        try:
            while part := self._tls.read(1 << 16):
                parts.append(part)
        except (ssl.SSLWantReadError, ssl.SSLZeroReturnError):
            pass
        return b"".join(parts)


def speaks_tls(head: bytes) -> bool:
    return head[:2] in RECORD_HEADS


def _read_pem(key: str, path: Path) -> str:
    try:
        with path.open(encoding="ascii", errors="replace") as file:
            return file.read(FILE_BYTES_MAX)
    except OSError as error:
        raise ConfigError(key, str(path), f"cannot be read: {error.strerror}") from None


def _reason(error: Exception) -> str:
    reason = getattr(error, "verify_message", None) or getattr(error, "reason", None) or str(error)
    return str(reason).lower().replace("_", " ")
