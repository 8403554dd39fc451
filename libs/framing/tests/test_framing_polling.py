"""Polling: a loop stays awake only between requests that follow each other, and only while its processor is
free.
"""

from tallymark_framing.polling import REST_FACTOR, Polling

WINDOW = 1_000
LOOK = 100  # the time of one look for a request


class Server:
    """A loop with a clock of its own, whose rounds the test runs."""

    def __init__(self):
        self.now = 1_000_000
        self.yield_takes = LOOK
        self.due = []
        self.polling = Polling(self, WINDOW, lambda: self.now, self._give_way)

    def call_soon(self, callback):
        self.due.append(callback)

    def _give_way(self):
        self.now += self.yield_takes

    def request(self, takes=5 * WINDOW):
        """Answer a request."""
        self.polling.read_begins()
        self.now += takes
        self.polling.turn_ended()

    def wait(self, time):
        """Let time pass without a request; return for how much of it the loop was awake."""
        began = self.now
        while self.due and self.now < began + time:
            (callback,) = self.due
            self.due.clear()
            callback()
        awake, self.now = self.now - began, max(self.now, began + time)
        return awake


def test_a_request_now_and_then_keeps_nobody_awake():
    """Requests that come a window apart cost no processor time in between."""
    server = Server()
    for _ in range(5):
        server.request()
        assert server.wait(WINDOW) == 0


def test_the_loop_stays_awake_between_close_requests_and_one_window_longer():
    """The second close request begins the polling, however long a request takes."""
    server = Server()
    awake = []
    for pause in (500, 500, 900, 50 * WINDOW, 500):
        server.request()
        awake.append(server.wait(pause))
    assert awake == [0, 500, 900, WINDOW, 0]


def test_turns_without_a_read_begin_no_polling():
    """Work of timers and threads doesn't say that a caller is about to come."""
    server = Server()
    for _ in range(2):
        server.request()
    assert server.wait(2 * WINDOW) == WINDOW
    for _ in range(3):
        server.polling.turn_ended()
        assert server.wait(LOOK) == 0


def test_polling_rests_after_another_thread_has_kept_the_processor():
    """On a busy machine the loop sleeps, so that a request wakes it."""
    server = Server()
    for _ in range(2):
        server.request()
    rested = server.now + REST_FACTOR * 3 * WINDOW
    server.yield_takes = 3 * WINDOW
    assert server.wait(10 * WINDOW) == 3 * WINDOW
    server.yield_takes = LOOK
    while server.now < rested:
        server.request()
        assert server.wait(500) == 0
    server.request()
    assert server.wait(500) == 500
