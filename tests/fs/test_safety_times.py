"""The relations between the times on which safety rests, also with those of release 0.6.0."""

from fs import safety_times as times
from fs.storage import liveness
from fs.storage.directory import directories, updated_files


def test_owner_stops_writing_before_others_take_its_place():
    assert liveness.EXPIRY.total_s >= times.VALID_S + times.CLOCK_SKEW_S
    assert liveness.LOGIN_MOUNT.total_s >= liveness.EXPIRY.total_s
    assert min(liveness.NEXT_JOB.watched_s, liveness.LOGIN_JOB.watched_s) > times.FENCE_S
    assert 2 / times.RENEWALS_PER_LEASE < times.VALID_SHARE < 1


def test_owner_survives_a_lost_renewal_and_an_election():
    assert 2 * times.RENEW_S + times.LEASE_S < times.VALID_S
    assert liveness.NEXT_JOB.total_s >= 2 * times.JOB_RENEW_S + times.LEASE_S


def test_login_node_gives_up_no_job_before_the_next_job_would():
    assert liveness.LOGIN_JOB.watched_s >= liveness.NEXT_JOB.total_s


def test_start_outwaits_the_claim_of_a_dead_owner():
    assert times.CLAIM_S > times.EXPIRED_S + times.GAP_S


def test_one_pause_of_the_watcher_is_no_silence():
    assert times.LOOK_S < times.GAP_S < times.WATCH_S - times.LOOK_S
    assert times.ROLL_CALL_GAP_S + times.ROLL_CALL_S < times.ELASTIC_VANISHED_S
    assert times.ROLL_CALL_GAP_S + times.ROLL_CALL_S + times.NFS_DELAY_S < times.VANISHED_S


def test_directory_store_allows_for_other_jobs():
    assert directories.STALE_S >= times.RETURN_S
    assert updated_files.RECENT_S > times.BEAT_S + times.CLOCK_SKEW_S


def test_release_0_6_and_this_one_can_judge_each_other():
    at_most = {"RENEW_S": 30, "JOB_RENEW_S": 10, "BEAT_S": 5, "VALID_S": 90, "FENCE_S": 1}
    at_least = {"EXPIRED_S": 120, "OVERDUE_S": 30, "SILENT_S": 40, "WATCH_S": 12, "MARK_S": 12}
    assert [name for name in at_most if getattr(times, name) > at_most[name]] == []
    assert [name for name in at_least if getattr(times, name) < at_least[name]] == []
