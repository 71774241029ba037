"""A disk with a volatile write cache, served over NBD. QEMU's own disks keep unflushed writes when QEMU is killed.

The protocol is specified at https://github.com/NetworkBlockDevice/nbd/blob/master/doc/proto.md.
"""

import contextlib
import os
import random
import socket
import struct
from concurrent.futures import ThreadPoolExecutor

BLOCK = 4096
SIZE = 8 << 30

OLDSTYLE_MAGIC = 0x00420281861253
REPLY_MAGIC = 0x67446698
HAS_FLAGS = 1
SEND_FLUSH = 4
READ = 0
WRITE = 1
FLUSH = 3
REQUEST = struct.Struct(">6xHQQI")


class Disk:
    def __init__(self, path):
        self.file = os.open(path, os.O_RDWR | os.O_CREAT)
        os.ftruncate(self.file, SIZE)
        # The unflushed blocks, by offset.
        self.cache = {}
        self.ignores_flushes = False
        # While this is set, no flush completes.
        self.is_losing_power = False
        self.thread = ThreadPoolExecutor(1)

    def power_on(self):
        """Returns the client's end of a connection."""
        self.is_losing_power = False
        server, client = socket.socketpair()
        self.serving = self.thread.submit(self.serve, server)
        return client

    def power_off(self):
        """Loses a random half of the unflushed blocks. The client must have exited.

        A disk that ignores flushes loses them all, so that its file system is old rather than corrupt.
        """
        self.serving.result(60)
        self.cache = {offset: block for offset, block in self.cache.items() if random.random() < 0.5}
        self.flush()
        self.cache.clear()

    def flush(self):
        if self.ignores_flushes:
            return
        for offset, block in self.cache.items():
            os.pwrite(self.file, block, offset)
        self.cache.clear()

    def serve(self, connection):
        with connection, connection.makefile("rb") as stream, contextlib.suppress(ConnectionError):
            connection.sendall(struct.pack(">8sQQI124x", b"NBDMAGIC", OLDSTYLE_MAGIC, SIZE, HAS_FLAGS | SEND_FLUSH))
            while True:
                command, cookie, start, length = REQUEST.unpack(receive(stream, REQUEST.size))
                reply = struct.pack(">IIQ", REPLY_MAGIC, 0, cookie)
                if command == READ:
                    reply += self.read(start, length)
                elif command == WRITE:
                    assert start % BLOCK == length % BLOCK == 0
                    for offset in range(start, start + length, BLOCK):
                        self.cache[offset] = receive(stream, BLOCK)
                else:
                    assert command == FLUSH, command
                    if self.is_losing_power:
                        continue
                    self.flush()
                connection.sendall(reply)

    def read(self, start, length):
        assert start % BLOCK == 0
        offsets = range(start, start + length, BLOCK)
        return b"".join(self.cache.get(offset) or os.pread(self.file, BLOCK, offset) for offset in offsets)[:length]


def receive(stream, length):
    data = stream.read(length)
    if len(data) < length:
        raise ConnectionResetError
    return data
