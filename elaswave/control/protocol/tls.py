"""TLS between nodes, without sockets: certificates from the settings, and one tunnel per connection.

Self-signed certificates work, because the proofs of the job's secret cover them. `elasticity.tls_authority` also checks
the signer.
"""

import hashlib
import ssl
from pathlib import Path
from typing import TYPE_CHECKING, Self

from elaswave.control.protocol.secret import REMEDY, is_open_to_others
from elaswave.errors import ConfigError, TlsError

if TYPE_CHECKING:
    from elaswave.config import Elasticity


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
        """Check the PEM files, and build the TLS contexts for connecting and for accepting. Raises ConfigError."""
        chain = _read_pem("elasticity.tls_certificate", certificate)
        _read_pem("elasticity.tls_key", key)
        if is_open_to_others(key.stat()):
            raise ConfigError("elasticity.tls_key", str(key), f"other users can read it; {REMEDY.format(path=key)}")
        try:
            own_certificate = chain[chain.index(ssl.PEM_HEADER) : chain.index(ssl.PEM_FOOTER) + len(ssl.PEM_FOOTER)]
            self.digest = hashlib.sha256(ssl.PEM_cert_to_DER_cert(own_certificate)).digest()
        except ValueError:
            raise ConfigError("elasticity.tls_certificate", str(certificate), "is not a PEM certificate") from None
        self._contexts = {
            initiator: self._context(initiator, certificate, key, authority) for initiator in (True, False)
        }

    @classmethod
    def from_settings(cls, settings: Elasticity) -> Self | None:
        """Return the TLS settings of `[elasticity]`; None if it names no certificate."""
        if not settings.tls_certificate:
            return None
        authority = Path(settings.tls_authority) if settings.tls_authority else None
        return cls(Path(settings.tls_certificate), Path(settings.tls_key), authority)

    @staticmethod
    def _context(initiator: bool, certificate: Path, key: Path, authority: Path | None) -> ssl.SSLContext:
        """Return the TLS context for the side that connects (`initiator`) or accepts; a bad file raises ConfigError."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT if initiator else ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.check_hostname = False  # nodes have no fixed names; the secret, or the authority, authenticates them
        context.verify_mode = ssl.CERT_NONE if authority is None else ssl.CERT_REQUIRED
        try:
            context.load_cert_chain(certificate, key, password=lambda: "")  # never prompt for a passphrase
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

    def tunnel(self, *, initiator: bool) -> Tunnel:
        return Tunnel(self._contexts[initiator], initiator=initiator, own_digest=self.digest)


class Tunnel:
    """One side of a TLS connection without its socket: takes received bytes, returns bytes to send."""

    def __init__(self, context: ssl.SSLContext, *, initiator: bool, own_digest: bytes) -> None:
        """Set up TLS over memory buffers; the side that has connected (`initiator`) begins the handshake."""
        self._incoming = ssl.MemoryBIO()
        self._outgoing = ssl.MemoryBIO()
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=not initiator)
        self._initiator = initiator
        self._own_digest = own_digest
        self._head = b""
        self.up = False
        if initiator:
            self._shake_hands()

    @property
    def binding(self) -> bytes:
        """The channel binding (`tls-server-end-point` of RFC 5929).

        It is equal on both sides unless there is a man in the middle.
        """
        if not self._initiator:
            return self._own_digest
        return hashlib.sha256(self._tls.getpeercert(binary_form=True) or b"").digest()

    def outgoing(self) -> bytes:
        return self._outgoing.read()

    def send(self, data: bytes) -> None:
        """Encrypt data; allowed only once the tunnel is up."""
        self._tls.write(data)

    def receive(self, data: bytes) -> bytes:
        """Take bytes from the socket, and return the decrypted data; empty during the TLS handshake."""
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
        """Raise TlsError if the peer's first two bytes aren't TLS, and queue an alert that tells the peer why."""
        self._head += data[: 2 - len(self._head)]
        if not any(head.startswith(self._head) for head in RECORD_HEADS):
            self._outgoing.write(WRONG_VERSION)
            raise TlsError("the peer does not use TLS; set elasticity.tls_certificate on all nodes, or on none")

    def _shake_hands(self) -> None:
        """Advance the TLS handshake with the bytes received so far, and mark the tunnel as up once it is complete."""
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            return
        self.up = True

    def _read(self) -> bytes:
        """Return all the plain text that can be decrypted from the bytes received so far."""
        parts: list[bytes] = []
        try:
            while part := self._tls.read(1 << 16):
                parts.append(part)
        except ssl.SSLWantReadError, ssl.SSLZeroReturnError:
            pass
        return b"".join(parts)


def speaks_tls(head: bytes) -> bool:
    return head[:2] in RECORD_HEADS


def _read_pem(key: str, path: Path) -> str:
    """Return the text of a PEM file; raise ConfigError for the setting `key` if it can't be read."""
    try:
        with path.open(encoding="ascii", errors="replace") as file:
            return file.read(FILE_BYTES_MAX)
    except OSError as error:
        raise ConfigError(key, str(path), f"cannot be read: {error.strerror}") from None


def _reason(error: Exception) -> str:
    reason = getattr(error, "verify_message", None) or getattr(error, "reason", None) or str(error)
    return str(reason).lower().replace("_", " ")
