"""An error of the control channel reaches every wait for other workers, also if the script has caught it before."""

import socket
from unittest import mock

import pytest

from elaswave.communicator.dynamic import Communicator
from elaswave.errors import LaunchError


@pytest.fixture
def told():
    """A communicator whose control channel has said once that the job has failed, and the function that reads it."""
    communicator = Communicator(worker_id="a", host_id="here", secret=b"s" * 32)
    control, node = socket.socketpair()
    control.setblocking(False)
    read = mock.Mock(side_effect=LaunchError("the job has failed"))
    communicator.attach(control.fileno(), read)
    node.send(b"!")
    with pytest.raises(LaunchError):
        communicator.poll(60)
    control.recv(1)
    yield communicator, read
    communicator.close()
    control.close()
    node.close()


def test_every_later_wait_raises_it_again(told):
    communicator, _ = told
    for wait in 2 * (communicator.poll, lambda: communicator.wait(lambda: False, timeout_s=5)):
        with pytest.raises(LaunchError):
            wait()


def test_the_worker_still_waits_for_its_device_so_that_it_can_save(told):
    communicator, _ = told
    done = mock.Mock(side_effect=[False, True])
    with mock.patch.object(communicator, "watch_device", return_value=done):
        communicator.await_device(mock.Mock(query=lambda: False))
    assert done.call_count == 2


def test_an_error_that_has_passed_is_not_asked_for_again(told):
    communicator, read = told
    read.side_effect = None
    communicator.poll()
    communicator.poll()
    assert read.call_count == 2
