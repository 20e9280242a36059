"""The number of this release."""

VERSION = "0.6.0"
