"""The number of this release."""

VERSION = "0.7.0"
