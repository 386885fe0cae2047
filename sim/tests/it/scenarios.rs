//! Runs each scripted scenario of the library as a test with the same name.

macro_rules! scenario_tests {
    ($($module:ident::$name:ident,)*) => {$(
        #[test]
        fn $name() {
            longboat_sim::scenarios::$module::$name();
        }
    )*};
}

scenario_tests! {
    calls::every_call_resolves_with_its_reply_or_a_typed_error,
    calls::a_late_reply_does_not_answer_a_call_made_after_a_restart,
    calls::concurrent_calls_share_frames_and_are_bounded,
    calls::client_requests_linger_only_under_load,
    client::a_command_whose_reply_is_lost_is_applied_once,
    client::stale_hints_do_not_form_a_cycle,
    client::a_remote_request_costs_one_more_round_trip,
    client::a_replica_refuses_a_newer_epoch_and_a_session_of_another_history,
    client::requests_stay_linearizable_under_random_faults,
    disk_full::a_host_whose_disk_is_nearly_full_refuses_commands_and_nothing_else,
    disk_full::a_follower_whose_disk_is_full_holds_nobody_up_and_catches_up,
    origins::a_replica_restored_from_another_export_stops_and_the_majority_continues,
    origins::new_hosts_with_an_extended_bootstrap_list_stop,
    leadership::a_drain_overrides_preferred_leaders,
    leadership::a_rolling_restart_neither_fails_nor_pauses_requests,
    leadership::random_drains_and_balancing_keep_groups_safe_and_live,
    links::large_entries_cross_a_slow_link_once,
    links::a_returning_host_catches_up_at_the_rate_of_its_link,
    links::a_snapshot_fills_a_link_with_a_long_round_trip,
    links::a_snapshot_crosses_a_slow_link_once,
    links::hung_connections_are_replaced,
    links::entries_are_not_resent_to_a_full_follower,
    mistakes::an_empty_host_at_another_address_does_not_fence_the_real_one,
    mistakes::a_voter_on_an_unknown_host_is_refused,
    mistakes::a_second_voter_on_one_host_is_refused,
    resources::compaction_frees_the_space_of_the_log,
    resources::writes_resume_after_a_full_log_is_compacted,
    resources::requested_snapshots_share_few_descriptors,
    resources::a_busy_group_does_not_pause_its_neighbours,
    quiesce::groups_of_a_dead_host_elect_within_two_election_timeouts,
    quiesce::followers_whose_disks_hang_while_their_leader_dies_elect_another,
    quiesce::a_host_that_is_back_before_its_groups_turn_came_goes_on_leading,
    quiesce::a_dead_host_wakes_the_groups_that_it_led_and_no_others,
    quiesce::followers_of_a_replica_that_stops_are_told_before_the_next_beat,
    quiesce::a_lost_word_of_a_stopped_leader_is_found_by_the_beats,
    quiesce::a_stopped_follower_does_not_keep_its_group_awake_and_is_missed_until_it_is_back,
    quiesce::a_host_that_was_cut_off_while_its_groups_slept_is_brought_up_to_date,
    quiesce::one_of_two_sides_wakes_from_quiesce_and_the_other_does_not,
    quiesce::silent_groups_survive_that_all_hosts_lose_power,
    quiesce::a_host_that_starts_anew_before_it_is_suspected_leaves_no_group_behind,
    quiesce::silent_groups_send_nothing_but_their_hosts_beats,
    scale::a_write_costs_the_same_messages_however_long_its_group_then_idles,
    scale::reads_of_quiesced_groups_wake_none,
    scale::a_replaced_leader_gets_no_read_confirmed_by_hosts,
    scale::after_a_host_is_lost_a_group_with_a_request_elects_first,
    replay::a_second_run_of_a_seed_is_the_same_run,
    replay::a_smaller_world_fails_as_it_was_seen_to,
    replay::a_smaller_world_fails_alike,
}
