"""`elanus jobs` and its routes show and cancel a job only for those who have its privilege."""

import json
from pathlib import Path

import pytest

from tests.access.served import ADA, ROOT, call, post, serve_books
from tests.support.servers import elanus as run_command
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.extended]


def test_a_job_is_listed_and_cancelled_under_its_privilege(tmp_path: Path) -> None:
    file = tmp_path / "lake" / "rows.json"
    file.parent.mkdir()
    file.write_text(json.dumps([{"id": 3, "vector": [1, 3]}]))
    with serve_books(tmp_path, f"--set=storage.import_sources={file.parent}") as server:
        request = {"collectionName": "books", "files": [[str(file)]], "options": {"auto_commit": "false"}}
        job_id = call(server, "jobs/import/create", **request)["jobId"]
        wait_until(lambda: call(server, "jobs/import/describe", jobId=job_id)["state"] == "Uncommitted")

        assert call(server, "/elanus/jobs/list", ADA)["jobs"] == []
        refusals = [post(server, "/elanus/jobs/cancel", ADA, jobId=other)["message"] for other in (job_id, "7")]
        assert all("may cancel no job" in refusal for refusal in refusals)
        assert "no job 7" in post(server, "/elanus/jobs/cancel", jobId="7")["message"]

        grant = {"roleName": "reader", "privilege": "Import", "collectionName": "books", "dbName": "default"}
        call(server, "roles/grant_privilege_v2", **grant)
        (job,) = call(server, "/elanus/jobs/list", ADA)["jobs"]
        assert (job["id"], job["kind"], job["state"], job["canCancel"]) == (job_id, "import", "running", True)

        process = run_command("jobs", "--from", server.uri, "--token", ADA, "--cancel", job_id)
        assert process.returncode == 0, process.stderr
        assert process.stdout.splitlines()[1].split()[:4] == [job_id, "import", "default.books", "cancelled"]
        assert call(server, "jobs/import/describe", ROOT, jobId=job_id)["state"] == "Failed"
