"""Keeps a forked child away from the sockets and locks that it has inherited.

A shared socket gives each response to whichever process reads first. A lock that another thread held at the fork stays
locked forever in the child.
"""

import os
from collections.abc import Callable
from typing import Generic, TypeVar

T = TypeVar("T")

Process = tuple[int, int]
"""The process id, and the number of forks that have led to the process."""

_forks = 0


def current_process() -> Process:
    """The id reveals a fork that bypasses Python's hooks. The count reveals a child that reuses an ancestor's id."""
    return os.getpid(), _forks


class PerProcess(Generic[T]):
    """A value that each process creates for itself. Several threads may use it."""

    def __init__(self, create: Callable[[], T]) -> None:
        self._create = create
        # The values of ancestors stay here, so that their finalizers do not run in a child.
        self._values = {current_process(): create()}

    def get(self) -> T:
        process = current_process()
        if process not in self._values:
            # This is atomic, so threads that race get the same value.
            self._values.setdefault(process, self._create())
        return self._values[process]


def _on_fork() -> None:
    global _forks
    _forks += 1


# Windows has no fork.
if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_on_fork)
