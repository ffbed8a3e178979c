"""A name server for a machine of `machines.py`: `name_server.py ADDRESS [HOSTS_FILE]`.

It answers for the names in the file, which has the format of /etc/hosts. Without one it is silent.
"""

import socket
import struct
import sys
from pathlib import Path

_HEADER_BYTES = 12
_TYPE_A = 1
_NO_SUCH_NAME = 3


def response_to(query, addresses):
    labels = []
    at = _HEADER_BYTES
    while length := query[at]:
        labels.append(query[at + 1 : at + 1 + length].decode())
        at += 1 + length
    (kind,) = struct.unpack_from("!H", query, at + 1)
    address = addresses.get(".".join(labels))
    record = b""
    if address and kind == _TYPE_A:
        record = struct.pack("!HHHIH", 0xC00C, _TYPE_A, 1, 0, 4) + socket.inet_aton(address)
    flags = 0x8180 if address else 0x8180 | _NO_SUCH_NAME
    header = query[:2] + struct.pack("!HHHHH", flags, 1, bool(record), 0, 0)
    return header + query[_HEADER_BYTES : at + 5] + record


def serve(address, hosts_file=None):
    with socket.socket(type=socket.SOCK_DGRAM) as server:
        server.bind((address, 53))
        while True:
            query, sender = server.recvfrom(512)
            if hosts_file is not None:
                lines = map(str.split, Path(hosts_file).read_text().splitlines())
                server.sendto(response_to(query, {name: ip for ip, name in lines}), sender)


if __name__ == "__main__":
    serve(*sys.argv[1:])
