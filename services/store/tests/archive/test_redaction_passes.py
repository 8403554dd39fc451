"""Every file gets its turn, and the archive rests, while erasures keep coming."""

from types import SimpleNamespace

from tallymark_store.archive.redaction_passes import RedactionPasses


def test_a_pass_takes_each_file_once_and_a_rest_follows():
    files = [SimpleNamespace(name=name, clean_below=0) for name in "ab"]
    passes, taken = RedactionPasses(), ""
    for now_ns in range(11):
        if file := passes.next_file(files, now_ns):
            file.clean_below = now_ns + 1  # a later erasure makes it due again
        taken += file.name if file else "-"
    assert taken == "ab------ab-"


def test_no_rest_follows_the_last_erasure():
    passes, file = RedactionPasses(), SimpleNamespace(clean_below=0)
    assert [passes.next_file(due, now_ns) for now_ns, due in enumerate([[file], [], [file]])] == [
        file,
        None,
        file,
    ]
