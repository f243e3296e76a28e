"""The limit for arrays: a blocking socket, which reads straight into a new array."""

import socket

import numpy as np

from tests.benchmarks.compare.clients import BlockingClient
from tests.benchmarks.compare.programs import HOST, wait_for_port

PORT = 28006
HEADER_BYTES = 4


def send_array(sock, array):
    sock.sendall(len(array).to_bytes(HEADER_BYTES))
    sock.sendall(array)


def receive_array(sock):
    """Return the next array, which is empty if the connection was closed."""
    array = np.empty(int.from_bytes(sock.recv(HEADER_BYTES, socket.MSG_WAITALL)), "f4")
    missing = array.view("u1")
    while len(missing) and (received := sock.recv_into(missing)):
        missing = missing[received:]
    return array


class Client(BlockingClient):
    def __init__(self):
        self.sock = socket.create_connection((HOST, PORT))
        self.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

    def caller(self, _function):
        return self.echo

    def echo(self, array):
        send_array(self.sock, array)
        return receive_array(self.sock)


def server():
    listener = socket.create_server((HOST, PORT))
    while True:
        with listener.accept()[0] as sock:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while len(array := receive_array(sock)):
                send_array(sock, array)
                del array  # It would add to the peak memory while the next one arrives.


def client():
    wait_for_port(PORT)
    Client().obey()
