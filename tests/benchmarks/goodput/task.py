"""task.py SOCKET PLAN: the job's command. It gets a rank from trainer.py, passes SIGTERM on, and ends with the rank."""

import os
import signal
import socket
import sys

if __name__ == "__main__":
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as server:
        server.connect(sys.argv[1])
        server.send(sys.argv[2].encode())
        pid = int(server.recv(16))
        signal.signal(signal.SIGTERM, lambda number, _: os.kill(pid, number))
        sys.exit(server.makefile().read() != "done")
