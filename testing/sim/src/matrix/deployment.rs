//! The second table of the fault matrix: operator mistakes, finite links, exhausted resources and API races.

/// Each fault, the required behaviour, and its tests.
pub(super) const FAULTS: &[(&str, &str, &[&str])] = &[
    (
        "replicas started from different exports",
        "The odd replica stops and keeps its data; both sides report an event.",
        &["a_replica_started_from_a_newer_export_stops_and_keeps_its_data"],
    ),
    (
        "bootstrap list extended on restart",
        "The start fails if the list is provably wrong, or else every host reports an event. The new replicas stop.",
        &[
            "extending_the_bootstrap_list_is_refused_and_the_new_hosts_serve_nothing",
            "a_list_that_cannot_be_proved_wrong_causes_an_event_on_every_host",
        ],
    ),
    (
        "one host bootstraps alone",
        "The majority with data continues.",
        &["a_peer_that_bootstrapped_alone_does_not_stop_a_majority_with_data"],
    ),
    (
        "failed write while finalizing an upgrade",
        "The host reads no frame from a finalized peer until the write succeeds.",
        &["a_host_reads_no_frame_of_a_finalized_peer_until_its_own_store_is_finalized"],
    ),
    (
        "a host's ID in use at another address",
        "Peers ignore that process, and do not fence the real host.",
        &[
            "an_empty_host_at_another_address_does_not_fence_the_real_one",
            "a_process_that_does_not_answer_at_the_registered_address_is_neither_reported_nor_read",
        ],
    ),
    (
        "member on an unknown host",
        "The change is refused.",
        &["member_on_an_unknown_host_is_refused", "forwarded_member_on_a_host_unknown_to_the_leader_is_refused"],
    ),
    (
        "two members on one host",
        "The change or bootstrap is refused.",
        &["second_member_on_a_host_is_refused_at_every_replica", "initial_members_that_share_a_host_are_refused"],
    ),
    ("promoting a fenced member", "The change is refused.", &["a_fenced_member_cannot_be_promoted"]),
    (
        "large commands on a slow link",
        "Each is sent once; other groups wait for one entry and the flow control window.",
        &["a_large_command_is_sent_once", "large_commands_delay_another_group_by_one_entry"],
    ),
    (
        "catch-up over a slow link",
        "Entries are sent once, at 80 % of the link's rate or more, and other groups continue.",
        &["returning_host_receives_missed_entries_once", "catch_up_fills_the_link_without_starving_other_groups"],
    ),
    (
        "frames dropped by the transport",
        "Only those frames are resent.",
        &["only_the_frames_that_the_transport_dropped_are_sent_again"],
    ),
    (
        "entries in flight are never acknowledged",
        "The flow control window reopens.",
        &["frames_that_vanish_do_not_close_the_window", "a_replica_that_stops_on_either_host_frees_the_window"],
    ),
    (
        "replica that responds without progress",
        "The leader retries with backoff, and warns once.",
        &["a_member_that_makes_no_progress_is_retried_with_backoff_and_reported_once"],
    ),
    (
        "snapshot over a long or slow link",
        "The window adapts to the link, and no chunk is repeated.",
        &["the_window_grows_to_fill_a_long_link", "a_slow_link_carries_no_chunk_twice"],
    ),
    (
        "relay that hangs its connections",
        "The hosts redial.",
        &["hosts_redial_through_a_relay_that_hangs_one_direction_or_both", "a_hung_lane_is_redialled"],
    ),
    (
        "lost keepalive probe",
        "The connection stays open for the remaining probes.",
        &["the_keepalive_probes_end_with_the_timeout"],
    ),
    (
        "compacted entries still on disk",
        "`request_compaction` frees their space.",
        &["compaction_frees_rocksdb_rows", "compaction_frees_archived_and_sealed_segments"],
    ),
    (
        "log fills the volume",
        "Writes resume after a snapshot, without a restart.",
        &["writes_resume_after_the_log_that_filled_the_disk_is_compacted"],
    ),
    (
        "volume smaller than the journal's limit",
        "No write is refused if the log is compacted in time.",
        &["a_log_that_is_compacted_in_time_never_fills_a_volume_smaller_than_the_journal"],
    ),
    (
        "restart without free space",
        "The host opens, frees its compacted log and accepts writes.",
        &["a_host_restarts_without_free_space_and_frees_its_compacted_log"],
    ),
    (
        "quiesced or preferred leader without space",
        "Another replica leads.",
        &[
            "a_leader_without_space_hands_over_even_if_quiesced",
            "a_preferred_leader_without_space_neither_leads_nor_delays_proposals",
        ],
    ),
    (
        "all hosts without space",
        "Leadership stays until one recovers. Deletions may use half of the reserve.",
        &[
            "leadership_stays_while_all_hosts_lack_space_and_moves_to_the_first_that_recovers",
            "deletions_use_the_upper_half_of_the_reserve_on_leaders_and_followers",
        ],
    ),
    (
        "no space for a checkpoint",
        "The checkpoint waits, and the store does not fail.",
        &["checkpoint_waits_for_space_and_archives_segments_it_cannot_copy"],
    ),
    (
        "incoming snapshot larger than the free space",
        "It is refused or aborted before it reaches the reserve, and retried with backoff.",
        &[
            "a_stream_larger_than_the_free_space_spares_the_reserve_and_backs_off",
            "snapshots_of_known_size_are_admitted_only_if_they_fit_together",
        ],
    ),
    (
        "quarantined replica with a corrupt tail",
        "Journal segments are still recycled.",
        &["a_quarantined_replica_whose_tail_is_corrupt_does_not_pin_the_journal"],
    ),
    (
        "more snapshot requests than descriptors",
        "The requests queue and succeed.",
        &["more_groups_than_descriptors_save_export_and_recover_at_once"],
    ),
    (
        "application holds every descriptor",
        "Writes continue, and checkpoints wait.",
        &["the_journal_grows_while_the_application_holds_every_descriptor"],
    ),
    (
        "slow commands in one group",
        "Other groups wait for a time slice, not for the batch.",
        &[
            "a_write_overtakes_the_slow_batch_of_an_exclusive_machine",
            "busy_groups_take_turns_and_another_waits_for_one_round",
        ],
    ),
    (
        "local read right after a write",
        "It succeeds at the write's index.",
        &["a_write_counts_as_applied_before_its_waiter_wakes"],
    ),
    ("dropped request", "Its waker is released.", &["a_dropped_request_releases_its_waker"]),
    ("waker panics", "No other request is affected.", &["a_waker_that_panics_affects_no_other_request"]),
    ("close right after a write", "It waits for no timer.", &["close_after_a_request_waits_for_no_timer"]),
    (
        "start right after a stop or failure",
        "It waits for the stop, and succeeds.",
        &["replica_starts_right_after_its_stop", "listener_restarts_a_failed_replica"],
    ),
    ("`remove_data` right after a removal", "It succeeds.", &["data_is_removed_right_after_the_replica"]),
    (
        "`wait_ready` with a failed replica",
        "The error names the group.",
        &["failed_replica_is_not_ready_until_it_is_restarted_or_deleted"],
    ),
    (
        "snapshot directory deleted under a running host",
        "Snapshots are still saved, and followers catch up.",
        &[
            "snapshot_is_saved_after_its_directory_is_deleted",
            "leader_whose_snapshot_directory_is_deleted_still_catches_up_a_follower",
        ],
    ),
    (
        "corrupt RocksDB log row is deleted or compacted",
        "The host continues; at most that row's entries read as corrupt.",
        &["deleting_a_corrupt_row_loses_nothing", "rocksdb_compaction_of_a_corrupt_row_loses_only_that_row"],
    ),
    (
        "corrupt footer of a RocksDB log table",
        "The store opens without that file's key range.",
        &["a_store_opens_and_compacts_after_losing_a_whole_file"],
    ),
    (
        "crash while RocksDB is rebuilt",
        "The rebuild is discarded or completed.",
        &["an_interrupted_rebuild_is_discarded_or_completed"],
    ),
    ("failed `stat`", "The host refuses to open.", &["a_file_that_cannot_be_examined_is_not_taken_for_absent"]),
    ("stray files in the host's directories", "They are ignored and kept.", &["stray_files_are_ignored_and_kept"]),
    ("file system that reports no sizes", "It does not count as full.", &["a_file_system_without_sizes_is_not_full"]),
    (
        "many groups created and deleted",
        "Each retains under 100 bytes of heap.",
        &["a_deleted_group_retains_under_100_bytes"],
    ),
];
