"""task.py SOCKET PLAN: the job's command. It gets a rank from rank_server.py, and ends with that rank."""

import json
import os
import socket
import sys

if __name__ == "__main__":
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as server:
        server.connect(sys.argv[1])
        server.send(json.dumps(json.loads(sys.argv[2]) | {"env": dict(os.environ)}).encode())
        sys.exit(server.makefile().read() != "done")
