"""Which changes make `deploy --watch` deploy again, and how it shows errors."""

import shutil

from ray_sched.cli.watching import SavedFiles, _error_text
from ray_sched.releases.project import project_of
from ray_sched.wire.apps_pb2 import ReleaseSettings
from ray_sched.wire.jobs_pb2 import Job


def test_moved_folders_and_replaced_env_files_count(tmp_path):
    folder, env_file = tmp_path / "project", tmp_path / "outside.env"
    for package in folder / "shop", tmp_path / "blog":
        package.mkdir(parents=True)
        (package / "tasks.py").write_text("")
    env_file.write_text("")
    saved = SavedFiles(project_of(ReleaseSettings(), folder), [env_file])

    (folder / "uploads").mkdir()
    (folder / "uploads/a.png").write_text("")
    shutil.move(tmp_path / "blog", folder)
    assert saved.wait() == ["blog/tasks.py"]
    for package in "blog", "shop":
        shutil.move(folder / package, tmp_path)
        assert saved.wait() == [package]
    for value in "12":
        (tmp_path / "draft").write_text(f"MODE={value}")
        (tmp_path / "draft").replace(env_file)
        assert saved.wait() == ["../outside.env"]


def test_a_replaced_folder_counts_and_is_still_watched(tmp_path):
    folder = tmp_path / "project"
    for package in folder / "shop", folder / "blog", tmp_path / "new":
        package.mkdir(parents=True)
        (package / "tasks.py").write_text("")
    saved = SavedFiles(project_of(ReleaseSettings(), folder), [])

    (folder / "blog").chmod(0o700)
    (folder / "shop").rename(tmp_path / "old")
    (tmp_path / "new").rename(folder / "shop")
    assert saved.wait() == ["shop", "shop/tasks.py"]
    (folder / "shop/more.py").write_text("")
    while "shop/more.py" not in (changed := saved.wait()):  # events of the move may come late
        assert changed == ["shop", "shop/tasks.py"]


def test_an_attempt_that_is_retried_is_shown_with_its_traceback():
    job = Job(function="mail", attempts=1, error="KeyError: 1", traceback="line 17\nKeyError: 1\n")
    assert _error_text(job) == "Attempt 1 of mail failed, and will be retried:\nline 17\nKeyError: 1"
