"""st_blksize gives writers a large buffer, and readers, which may seek, a small one."""

import os


def test_only_writers_get_a_large_buffer(ckpt):
    for mode in ("xb", "wb", "w+b"):
        with open(ckpt / "f", mode) as file:
            for _ in range(500):
                file.write(bytes(1000))
            assert os.fstat(file.fileno()).st_size == 0
        with open(ckpt / "f", "rb") as file:
            assert os.fstat(file.fileno()).st_blksize == 4096
