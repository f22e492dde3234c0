import os

import pytest

from ray_sched.code.import_log import working_directory


@pytest.mark.parametrize("folders", [["é"], [os.fsdecode(b"\xff")], ["x" * 250] * 20])
def test_the_working_directory_is_that_of_getcwd(tmp_path, monkeypatch, folders):
    monkeypatch.chdir(tmp_path)
    for name in folders:
        os.mkdir(name)
        os.chdir(name)
    assert working_directory() == os.getcwd()
    os.rmdir(f"../{name}")
    assert working_directory() == ""
