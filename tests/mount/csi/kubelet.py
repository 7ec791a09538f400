"""Calls the CSI plugin like a kubelet. Runs in its own process, because gRPC's threads would disturb tests that fork.

Each line of stdin is [socket, method, request as hex, timeout]. Each line of stdout is [status, reply as hex or error].
"""

import json
import sys

import grpc

if __name__ == "__main__":
    for line in sys.stdin:
        path, method, request, timeout_s = json.loads(line)
        with grpc.insecure_channel(f"unix:{path}") as channel:
            try:
                reply = channel.unary_unary(method)(bytes.fromhex(request), timeout=timeout_s)
                print(json.dumps(["OK", reply.hex()]), flush=True)
            except grpc.RpcError as error:
                print(json.dumps([error.code().name, error.details()]), flush=True)
