"""gevent patches the master too, as its manual asks of a preloaded application."""

from gevent import monkey

monkey.patch_all(
    os=False, signal=False, subprocess=False
)  # with these, the master never hears of a worker's end

from django_app import wsgi  # noqa: E402, F401
