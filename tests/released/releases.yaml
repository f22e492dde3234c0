# The releases for `make test-released`, the latest first.
#
#   commit     the last commit that counts as this release
#   moved      internal modules that its tests import, with their present names
#   removed    files that test only an internal module, which no longer exists
#   corrected  by reason: tests that expect a wrong result. They must fail.
#   internal   by reason: tests that use internal names, or read the source tree. They are skipped.
#
# The last section, `reworded`, applies to all releases. It maps a phrase in their tests and pages to the present one.
# The replacement is literal and reaches all their files, so a short phrase needs some of the code around it.

0.6.0:
  commit: b4715aa4
  moved: &references
    ray_sched.core.placement.references: ray_sched.core.values.references
  internal:
    it reads the source tree: &source-tree
      - tests/system/test_examples.py::test_the_files_of_the_architecture_page_exist
      - tests/system/test_examples.py::test_the_architecture_page_names_every_folder
    it draws requests from the present API, with sizes that no node has:
      - tests/system/test_http.py::test_the_server_does_what_its_openapi_document_says
    it patches an internal object:
      - tests/programs/test_pipelines.py::test_a_closed_client_repeats_a_release_that_has_timed_out
    it calls an internal function, which has a further parameter:
      - tests/apps/test_requirements.py::test_an_error_has_no_traceback_and_no_password
  removed:
    - tests/programs/test_commands.py
    - tests/system/test_signal_polling.py
  corrected:
    start() no longer guesses from reference counts that a group was forgotten:
      - tests/programs/test_kernel.py::test_a_second_start_names_a_forgotten_group
    a requirements file may list the app's own folder:
      - "tests/apps/test_requirements.py::test_lines_that_cannot_work_on_another_machine_are_refused[-e .-line 2: a relative path]"

0.5.0:
  commit: "24623c79"
  moved: *references
  internal:
    it reads the source tree: *source-tree

0.4.0:
  commit: 451e09fa
  moved: *references
  internal:
    it reads the source tree: *source-tree
    it prints a private attribute of the client: &private-attribute
      - tests/system/test_one_port.py::test_a_client_finds_out_that_it_needs_the_relay
    it reads the outbox's table, whose sent rows are now deleted a moment after the commit:
      - tests/apps/test_django_transactions.py::test_the_outbox_has_a_task_until_the_group_has_it
  corrected:
    records of logging go to the program's handlers, which pytest has, instead of standard error: &log-records
      - tests/system/test_prints.py::test_prints_and_logs_are_there_before_the_result

0.3.0:
  commit: 4967ebc7
  moved:
    <<: *references
    ray_sched.client.in_flight: ray_sched.client.calls
  internal:
    it reads the source tree: *source-tree
    it prints a private attribute of the client: *private-attribute
    it patches an internal object:
      - tests/system/test_batches.py::test_closures_that_differ_in_small_values_are_one_function
      - tests/programs/test_large_values.py::test_an_array_travels_once_and_calls_outlive_its_file
    its module imports an internal module, also on the executors:
      - tests/system/test_batches.py::test_no_call_sees_what_another_one_wrote_into_a_large_variable
    it counts pins or kinds of executors, and a function with `setup` now has executors of its own:
      - tests/system/test_http.py::test_the_page_sees_the_group_and_its_calls
      - tests/system/test_models.py::test_what_setup_sets_stays_and_its_pins_end_with_the_program
      - tests/system/test_models.py::test_no_call_waits_for_a_load_after_a_kill_or_with_new_code
      - tests/system/test_processes.py::test_functions_with_setup_stay_ready_through_the_death_of_all_actors_but_the_store
    it builds the web server from internal parts:
      - tests/system/web_page/test_page.py::test_a_group_without_functions_shows_how_to_make_one
      - tests/system/web_page/test_page.py::test_pages_fit_the_screen
      - tests/system/web_page/test_page.py::test_the_releases_of_apps_are_listed_with_their_errors
  corrected:
    records of logging go to the program's handlers, which pytest has, instead of standard error: *log-records
    multipart forms are accepted now, so one without a boundary gets status 400 instead of 415:
      - tests/system/test_http_connections.py::test_a_good_request_admits_no_other_one[headers2-415]
    a call after the interpreter's shutdown raises the same RuntimeError, now with the standard pool's text:
      - tests/programs/test_as_the_pool.py::test_a_call_after_the_shutdown_of_the_interpreter_is_refused
    a deleted DAG is unpinned only after its accepted calls have ended, which an earlier unpin made fail:
      - tests/wire/test_pins.py::test_a_deleted_dag_is_unpinned_and_can_be_created_again

reworded:
  # These name internal modules that have moved.
  "from ray_sched.client import declared\n": "from ray_sched.client import connecting as declared\n"
  '"runtime", "runtime.import_log"': '"import_log"'
  # In this order, a nested run of tests fails on 0.5.0 itself: see tests/system/test_one_port.py.
  '("prints", "generators", "api")': '("api", "generators", "prints")'
  # That run prints 20,000 lines, which the next test would find in place of the log.
  '"logs -n 10000"': '"logs -n 100000"'
  # A program's exit waits only a second for the group. On a busy machine, the task is then still in the outbox.
  "work.using(queue_name={queue!r}).enqueue(number)\n": "result = work.using(queue_name={queue!r}).enqueue(number)\nresult.refresh()\n"
  # The demand follows the backlog a moment later.
  ? |2-
        supply = json.loads(site.command("status", "--json"))["supply"]
        assert max(each["wanted"] for kind, each in supply.items() if kind.startswith("site@")) == 2
  : |2-
        supply = lambda: json.loads(site.command("status", "--json"))["supply"]
        eventually(lambda: max(each["wanted"] for kind, each in supply().items() if kind.startswith("site@")) == 2)
  # `.ci/run` installs only this browser.
  'BROWSERS = ("chromium",': 'BROWSERS = ("chromium-headless-shell", "chromium",'
  # Private attributes
  "client._connection.route": "client._connection.group_address"
  # Invalid arguments
  "300: 'BadMessageError'": "300: 'InvalidArgumentError'"
  "chunksize = 0": "chunksize must be an integer >= 1, got 0"
  'BadMessageError, match="give"': 'BadMessageError, match="must be|requires"'
  "retries = -1 is not allowed: give a whole number": "retries must be an integer >= 0, got -1"
  'match="retries = -1"': 'match="retries must be an integer >= 0, got -1"'
  "num_replicas = -1 .* give a whole number": "num_replicas must be an integer >= 0 .*, got -1"
  "no option 'retry': use retries, retry_on": "unknown option 'retry': expected one of retries, retry_on"
  "put what looks into them into a function": "move the code that inspects them into a remote function"
  "use those of the DAG": "set the options on the DAG"
  '"cannot have the name"': '"a token name must have"'
  "there is no parameter 'topk'": "unknown parameter 'topk'"
  "no option 'retry': use .*": "unknown option 'retry': expected one of .*"
  "give its arguments as a list": "pass its arguments as a list"
  "give the Python function": "requires? the Python function"
  'match="cannot be called"': 'match="is not callable"'
  "a store key needs a name that is a string": "a store key needs a name that is a non-empty string"
  "no kind of executor '": "unknown executor kind '"
  'match="has no stream"': 'match="cannot be streamed"'
  "had other arguments": "had different arguments"
  "These exist:": "Existing limits:"
  # Output of commands
  "Sent 20 B that the store did not have": "Uploaded 20 B of new data"
  "its function {gone} is gone:": "its function {gone} was removed:"
  "Release 1 of billing serves:": "billing release 1 is live:"
  "Release 1 of flowers serves:": "flowers release 1 is live:"
  "Release 2 of flowers serves:": "flowers release 2 is live:"
  "Release 3 of flowers serves.": "flowers release 3 is live."
  '"of shop serves:': '" is live:'
  '[3:] == ["mysite", "serves:"': '[2:] == ["1", "is", "live:"'
  "shop is removed.": "Removed shop."
  "often is removed.": "Removed often."
  "{unfit.id} runs again": "{unfit.id} is requeued"
  "\"'unknown' cannot\"": "\"cannot retry job 'unknown'\""
  # Errors and warnings of a group
  "ended while it loaded": "exited while loading"
  "its setup has ended": "its setup has killed"
  "versions.greet runs with other code": "versions.greet runs different code"
  "takes the place of one executor": "replaces one executor"
  "does not see the file": "cannot access the file"
  "ran for longer than its time limit, ": "exceeded its time limit of "
  "a batch of 3 requests gave": "a batch of 3 requests returned"
  "lines? left out": "lines? omitted"
  'ExecutionError, match="ended"': 'ExecutionError, match="executor exited"'
  'all("ended" in job.error': 'all(" while " in job.error'
  # The web page
  'name="Run again"': 'name="Retry"'
  'name="Keep it"': 'name="Cancel"'
  'name="Why it waits"': 'name="Why it is waiting"'
  'get_by_label("Prints")': 'get_by_label("Output")'
  'to_contain_text("not JSON")': 'to_contain_text("not valid JSON")'
  'attempt \d+ begins at': 'attempt \d+ starts at'
  '"Calls a second"': '"Calls per second"'
  # Dask
  "task 'stop' has failed": "task 'stop' failed"
