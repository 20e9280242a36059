"""Mutual authentication by the job's secret.

Both send a nonce, then both send HMAC-SHA256(secret, direction, context, both nonces). A tag can't be replayed (fresh
nonces) or reflected to its sender (direction). The keys for the messages that follow are derived from the same nonces.

There is no fallback to an older protocol.
"""

import hashlib
import hmac
import secrets

from elaswave.errors import AuthenticationError

WORKER_CONTEXT = b"worker"  # of connections between a worker and its node
MAGIC = b"ElasWav3"  # ends with the protocol version, so that incompatible releases detect each other at once
NONCE_BYTES = 16
HELLO_BYTES = len(MAGIC) + NONCE_BYTES
TAG_BYTES = 32


class Handshake:
    """One side of the handshake: send `hello()`, then whatever `receive` returns, until `done`.

    Both sides must have the same `context`.
    """

    def __init__(self, secret: bytes, *, initiator: bool, context: bytes) -> None:
        """Begin the mutual authentication with a fresh nonce; `initiator` is true on the side that has connected."""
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
        """Take up to `wanted_bytes` from the peer, and return the answer to send, if one is due.

        Raises AuthenticationError if the peer speaks another protocol or doesn't know the secret.
        """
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
        """Take the peer's nonce from its hello, and return the tag that proves that this side knows the secret."""
        if not message.startswith(MAGIC):
            raise AuthenticationError("the peer speaks another protocol or another version of it")
        self._peer_nonce = message[len(MAGIC) :]
        return self._tag(self._initiator)

    def key(self, *, for_sending: bool) -> bytes:
        """Return the key that authenticates the messages after the handshake, in one direction."""
        return self._digest(b"I" if for_sending == self._initiator else b"R")  # initiator's or responder's key

    def _tag(self, by_initiator: bool) -> bytes:
        """Return the proof that the initiator, or else the responder, knows the secret."""
        return self._digest(b"i" if by_initiator else b"r")

    def _digest(self, direction: bytes) -> bytes:
        """Return the secret's HMAC of the context and both nonces; `direction` is a byte that sets each use apart."""
        assert self._peer_nonce is not None
        nonces = self._nonce + self._peer_nonce if self._initiator else self._peer_nonce + self._nonce
        size = len(self._context).to_bytes(4, "big")
        return hmac.digest(self._secret, direction + size + self._context + nonces, hashlib.sha256)
