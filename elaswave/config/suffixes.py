"""Says what a file of data holds, by the suffix of its name."""

from pathlib import Path

COMPRESSIONS = {".bz2": "bz2", ".gz": "gzip", ".lz4": "lz4", ".xz": "xz", ".zst": "zstd", ".zstd": "zstd"}
TABLE_FORMATS = {
    ".arrow": "arrow",
    ".csv": "csv",
    ".json": "json",
    ".jsonl": "json",
    ".ndjson": "json",
    ".parquet": "parquet",
    ".tsv": "csv",
}
FORMATS = TABLE_FORMATS | {".txt": "text"}
"""The formats that `data.source = "datasets"` reads."""
TOKEN_SUFFIXES = (".bin", ".ds", ".npy")
PLAIN_SUFFIXES = (".raw", ".text", ".tokens", ".txt")  # of texts that are neither code nor markup
COMPANION_SUFFIXES = {
    *(".ipynb", ".py", ".pyc", ".sh"),
    *(".cfg", ".ini", ".lock", ".log", ".md5", ".sha256", ".toml", ".yaml", ".yml"),
    *(".bib", ".cff", ".html", ".md", ".pdf", ".rst"),
    *(".gif", ".jpeg", ".jpg", ".png", ".svg", ".webp"),
}
"""Suffixes of the scripts, settings, documents and figures that come with a data set."""


def suffix_of(file: Path) -> str:
    """Return a file's suffix in lower case; of a compressed file, that of its content."""
    return (file.with_suffix("") if file.suffix.lower() in COMPRESSIONS else file).suffix.lower()


def format_of(file: Path) -> str:
    """Return the one of `FORMATS` that a file has; empty for another one."""
    return FORMATS.get(suffix_of(file), "")


def is_table(file: Path) -> bool:
    return suffix_of(file) in TABLE_FORMATS


def source_of(path: Path) -> str:
    """Return the value of `data.source` that reads a file or a pattern; empty for a folder, or without a suffix."""
    if path.is_dir() or not suffix_of(path) or "*" in suffix_of(path):
        return ""
    return "datasets" if is_table(path) else "tokens" if suffix_of(path) in TOKEN_SUFFIXES else "text"
