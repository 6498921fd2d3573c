"""Mounts an empty FUSE file system, which stands for a network volume: empty_fuse.py DIRECTORY"""

import errno
import os
import stat
import struct
import subprocess
import sys

# The opcodes of linux/fuse.h.
LOOKUP, GETATTR, STATFS, INIT = 1, 3, 17, 26
WITHOUT_REPLY = {2, 36, 42}
ROOT_ATTRIBUTES = struct.pack("6Q10I", 1, 0, 0, 0, 0, 0, 0, 0, 0, stat.S_IFDIR | 0o755, 2, 0, 0, 0, 4096, 0)
REPLIES = {
    INIT: struct.pack("4I2HI", 7, 22, 0, 0, 0, 0, 4096),
    GETATTR: bytes(16) + ROOT_ATTRIBUTES,
    STATFS: bytes(80),
}


def main() -> None:
    """Mounts the directory, and answers the kernel until the process is ended."""
    device = os.open("/dev/fuse", os.O_RDWR)
    options = f"fd={device},rootmode=40000,user_id=0,group_id=0,allow_other"
    subprocess.run(["mount", "-i", "-t", "fuse", "-o", options, "empty", sys.argv[1]], pass_fds=[device], check=True)

    while True:
        _, opcode, request = struct.unpack_from("IIQ", os.read(device, 1 << 20))
        if opcode in WITHOUT_REPLY:
            continue

        body = REPLIES.get(opcode, b"")
        error = 0 if body else errno.ENOENT if opcode == LOOKUP else errno.ENOSYS
        os.write(device, struct.pack("IiQ", 16 + len(body), -error, request) + body)


if __name__ == "__main__":
    main()
