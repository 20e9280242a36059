"""Workers share a terminal or a pipe, and their lines don't mix."""

import socket
import subprocess
import sys

from elaswave.launch.agent import started_script


def test_a_printed_line_is_written_at_once_and_in_one_piece(tmp_path):
    script = tmp_path / "train.py"
    script.write_text("import os\nprint('step', 1, 'loss', 0.5)\nprint('saved')\nos._exit(0)\n")
    reader, writer = socket.socketpair(type=socket.SOCK_SEQPACKET)  # keeps the bounds of each write
    with reader:
        with writer:
            command = [sys.executable, "-u", "-m", started_script.__name__, script]
            subprocess.run(command, stdout=writer.fileno(), check=True, timeout=60)
        assert list(iter(lambda: reader.recv(100), b"")) == [b"step 1 loss 0.5\n", b"saved\n"]
