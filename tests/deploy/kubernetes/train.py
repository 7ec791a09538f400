"""The job of the run: saves a checkpoint after each step, with a log file open all the time. Any error ends it."""

import os
import subprocess
import time

os.chdir("/ckpt")
latest = subprocess.run(["ckptfs", "latest", "-q", "."], stdout=subprocess.PIPE, text=True).stdout
step = int(latest.split("_")[-1]) if latest else 0


def weights() -> bytes:
    return step.to_bytes(8) * 32768


if step:
    with open(f"{latest.strip()}/model.bin", "rb") as file:
        assert file.read() == weights()
print("resumed", step)
log = os.open(f"/logs/{os.uname().nodename}", os.O_RDWR | os.O_CREAT | os.O_APPEND)
while True:
    step += 1
    began_s = time.monotonic()
    os.makedirs(f"step_{step}", exist_ok=True)
    with open(f"step_{step}/model.bin", "wb") as file:
        file.write(weights())
    with open(f"/ckpt/step_{step}/model.bin", "rb") as file:
        assert file.read() == weights()
    os.write(log, b"x")
    os.fsync(log)
    assert os.pread(log, 1, os.fstat(log).st_size - 1) == b"x"
    print("saved", step, round(time.monotonic() - began_s, 1))
    time.sleep(3)
