"""The laws of the continuous backup, with servers in the test's process."""

import pytest

from .backed_up_servers import served


@pytest.mark.parametrize("waits", [False, True])
async def test_after_a_clean_stop_an_empty_folder_serves_everything(tmp_path, waits):
    for run, folder in enumerate("aabc"):
        async with served(tmp_path / folder, tmp_path / "bucket", backup_wait=waits) as server:
            await server.add(5)
            assert await server.total() == 5 * (run + 1)
