# The releases for `make test-released`, the latest first.
#
#   commit     the last commit that counts as this release
#   moved      internal modules that its tests import, with their present names
#   removed    files that test only an internal module, which no longer exists
#   corrected  by reason: tests that expect a wrong result, or what an upgrade step changes. They must fail.
#   internal   by reason: tests that use internal names, or read the source tree. They are skipped.
#
# The last section, `reworded`, applies to all releases. It maps a phrase in their tests and pages to the present one.
# The replacement is literal and reaches all their files, so a short phrase needs some of the code around it.

0.7.0:
  commit: f56f9b50
  moved:
    ray_sched.client.peers.older: ray_sched.client.peers.cloudburst
    ray_sched.cluster.launch.running_groups: ray_sched.ray_access.running_groups
    ray_sched.cluster.ray_environment: ray_sched.ray_access.ray_environment
    ray_sched.code.django_databases: ray_sched.releases.django_databases
    ray_sched.code.project: ray_sched.releases.project
    ray_sched.code.release_files: ray_sched.releases.release_files
    ray_sched.reference: ray_sched.serialization.reference
  corrected:
    a script's functions share no cache and no object of its classes, and the check for changes never stops:
      - tests/programs/test_kernel.py::test_cells_work_like_a_module
      - tests/programs/test_scripts.py::test_a_script_works_like_a_module
      - tests/programs/test_modules.py::test_objects_stay_loaded_only_for_their_version_of_a_program
    a change in a large variable is sent, instead of a warning that it is not:
      - tests/programs/test_joblib.py::test_a_change_in_a_large_variable_that_is_not_sent_gives_a_warning
    a shared value of 1 MB is a file on its machine, so nothing is fetched there:
      - tests/system/test_shared_values.py::test_the_status_counts_cache_hits_and_fetched_bytes
  internal:
    it reads the web page's own requests, which the manual does not describe:
      - tests/system/test_http.py::test_a_waiting_call_is_cancelled
      - tests/system/test_http.py::test_the_page_sees_the_group_and_its_calls
    it counts the calls of an internal method of the store's client:
      - tests/system/test_shared_values.py::test_a_large_variable_of_many_functions_is_uploaded_once
    it reads the source tree:
      - tests/system/test_examples.py::test_the_files_of_the_architecture_page_exist
      - tests/system/test_examples.py::test_the_architecture_page_names_every_folder
    it fakes a group that is older than requirements, which the protocol number now refuses:
      - tests/apps/test_requirements.py::test_a_group_that_would_ignore_requirements_gets_no_release
    it waits for an internal channel with select.select, which fails beside the sockets of other tests:
      - tests/wire/test_local_channels.py::test_messages_of_any_size_arrive_whole_and_in_order
      - tests/wire/test_local_channels.py::test_a_peer_that_does_not_read_is_refused_further_messages_and_loses_no_earlier_one
      - tests/wire/test_local_channels.py::test_the_last_messages_are_read_before_the_end
      - tests/wire/test_local_channels.py::test_a_peer_names_its_address_first_and_another_user_is_not_admitted
    it deploys a ZIP archive, as only a client of 0.3 did:
      - tests/apps/test_folders.py::test_the_archive_of_an_earlier_version_runs_and_can_be_returned_to
    its fake executors are silent, and with a peer a deletion now waits for silent executors:
      - tests/wire/test_management.py::test_a_dag_of_another_scheduler_is_called_on_its_executors
    it passes stored pins to an internal function, which the store's migration now drops:
      - tests/apps/test_requirements.py::test_requirements_extend_those_of_the_kind_within_our_bounds
    it gives Ray the result of an internal function, but Ray now gets only a lock:
      - tests/apps/test_requirements.py::test_ray_accepts_a_remote_requirements_file

reworded:
  # The fake executor checks that two fields of the protocol of 0.2 are empty. They no longer exist.
  "message.name and not message.calls and not message.cancel": message.name
  # The runner links the package into the release's folder, and an app's executor follows that link.
  "ray.__version__, ray_sched.__file__)": "ray.__version__, str(Path(ray_sched.__file__).resolve()))"
  '"errors", "moved", "pytest_plugin", "import_log"':
    '"errors", "pytest_plugin", "code", "code.import_log", "serialization", "serialization.moved"'
  # These internal names have moved to `ray_sched.ray_access`.
  "from ray_sched.cluster.launch.ray_cluster import disconnect, ":
    "from ray_sched.ray_access.ray_connection import disconnect\nfrom ray_sched.cluster.launch.ray_cluster import "
  "from ray_sched.cluster.launch import ray_cluster\n": "from ray_sched.ray_access import ray_connection as ray_cluster\n"
  "names.actor_name(group.name, names.SCHEDULER), namespace=names.NAMESPACE":
    'f"ray_sched:{group.name}:scheduler", namespace="ray_sched"'
  # An earlier test may have left an executor for a function with `setup`, which runs no other calls.
  'executors = page.locator(".tile").count()': "executors = CONFIG.executor.count"
  # These need a fork, which Python 3.14 no longer uses by default. Since 3.12, it may warn of one.
  "queue = multiprocessing.Queue()": "multiprocessing = multiprocessing.get_context('fork'); queue = multiprocessing.Queue()"
  "lock, total = multiprocessing.Lock()": "multiprocessing = __import__('multiprocessing').get_context('fork'); lock, total = multiprocessing.Lock()"
  "def in_pool(function, *arguments, **options):\n": "def in_pool(function, *arguments, **options):\n    __import__('warnings').filterwarnings('ignore', '.*multi-threaded')\n"
