"""Parts of single benches. A file's name begins with that of its bench, but `agreement` belongs to `native`."""
