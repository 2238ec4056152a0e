"""Child processes. Each gets a process group of its own, and none outlives its suite."""

import os
import signal
import subprocess
import time

_started = []


class Failure(Exception):
    """A test or a step of its preparation has failed."""


def expect(actual, expected, subject):
    if actual != expected:
        raise Failure(f"{subject}: expected {expected!r:.400}, got {actual!r:.400}")


def wait_until(condition, seconds, subject):
    """Returns the first true result of `condition`."""
    deadline = time.monotonic() + seconds
    while not (result := condition()):
        if time.monotonic() > deadline:
            raise Failure(f"waited {seconds} s in vain until {subject}")
        time.sleep(0.2)
    return result


def _spawn(command, env, **options):
    child = subprocess.Popen([str(word) for word in command], env=os.environ | (env or {}), preexec_fn=os.setpgrp, **options)
    _started.append(child)
    return child


def _kill(child):
    if child.poll() is None:
        os.killpg(child.pid, signal.SIGKILL)
        child.wait()


def kill_all():
    while _started:
        _kill(_started.pop())


def run(command, stdin="", env=None, cwd=None, seconds=180, may_fail=False):
    """Runs a command to its end, and returns its output. With `may_fail`, any exit code will do, and stderr is included."""
    stderr = subprocess.STDOUT if may_fail else subprocess.PIPE
    child = _spawn(command, env, cwd=cwd, text=True, errors="replace", stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=stderr)
    text = " ".join(child.args)
    try:
        output, errors = child.communicate(stdin, timeout=seconds)
    except subprocess.TimeoutExpired:
        _kill(child)
        output, errors = child.communicate()
        raise Failure(f"no end after {seconds} s: {text}\n{output[-1500:]}{(errors or '')[-1500:]}") from None
    if child.returncode != 0 and not may_fail:
        raise Failure(f"exit code {child.returncode}: {text}\n{output[-1500:]}{errors[-1500:]}")
    return output


class Process:
    """A process in the background, which appends its output to a file."""

    def __init__(self, command, log, env=None, cwd=None):
        self.log = log
        self._bytes_read = 0
        with open(log, "ab") as file:
            self._child = _spawn(command, env, cwd=cwd, stdin=subprocess.DEVNULL, stdout=file, stderr=subprocess.STDOUT)

    def pid(self):
        return self._child.pid

    def exit_code(self):
        return self._child.poll()

    def is_running(self):
        return self.exit_code() is None

    def output(self):
        return self.log.read_text(errors="replace")

    def new_lines(self):
        """Yields the complete lines of the output that no earlier call has yielded, as bytes."""
        with open(self.log, "rb") as file:
            file.seek(self._bytes_read)
            for line in file:
                if not line.endswith(b"\n"):
                    break
                self._bytes_read += len(line)
                yield line

    def wait(self, seconds):
        """Returns the exit code. A process that takes longer is killed."""
        try:
            return self._child.wait(seconds)
        except subprocess.TimeoutExpired:
            self.kill()
            return self._child.returncode

    def stop(self, seconds=60):
        self._child.terminate()
        return self.wait(seconds)

    def kill(self):
        _kill(self._child)
