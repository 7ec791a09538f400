"""The client of tests.support.forking.shell_commands: `command_client.py ADDRESS SERVER ARGUMENTS...`.

Sends the arguments, the environment and its output, and waits for the exit status. It imports little, to start fast.
"""

import os
import signal
import socket
import sys


def main(address: str, server: str, arguments: list[str]) -> int:
    with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as link:
        signal.signal(signal.SIGTERM, lambda *_: link.shutdown(socket.SHUT_WR))
        if arguments[0] == "-u":
            arguments = arguments[1:]
        if arguments[0] in ("-", "-c"):
            code = arguments.pop(1) if arguments[0] == "-c" else sys.stdin.read()
            arguments[0] = f"{address}-{os.getpid()}.py"
            with open(arguments[0], "w") as script:
                script.write(code)
        texts = [server, os.getcwd(), str(len(arguments)), *arguments]
        texts += [f"{name}={value}" for name, value in os.environ.items()]
        link.connect(address)
        socket.send_fds(link, ["\0".join(texts).encode(errors="surrogateescape")], [1, 2])
        return int(link.recv(100))


if __name__ == "__main__":
    os._exit(main(sys.argv[1], sys.argv[2], sys.argv[3:]))
