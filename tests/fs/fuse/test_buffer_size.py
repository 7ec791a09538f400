"""st_blksize gives writers in the plain lane a large buffer; not readers, which may seek, and not logs."""

import os


def test_only_writers_get_a_large_buffer(ckpt, mnt_obj):
    for mode in ("xb", "wb"):
        with open(ckpt / "f", mode) as file:
            for _ in range(500):
                file.write(bytes(1000))
            assert (os.fstat(file.fileno()).st_size == 0) == (mnt_obj.lane == "plain")
    for name, mode in (("f", "rb"), ("g", "w+b"), ("h", "ab"), ("train.log", "wb")):
        with open(ckpt / name, mode) as file:
            assert os.fstat(file.fileno()).st_blksize == 4096
