//! Logs, commands, terminals, ports and files of spaces, with real Podman.
//!
//! Starting a cluster and its containers takes most of the time, so one test runs all parts on the same cluster.

mod commands;
mod endings;
mod files;
mod fixture;
mod ports;
mod relay;
mod rights;
mod workday;

use std::io::{ErrorKind, Read as _};
use std::time::Instant;

use serde_json::json;
use steps::leaves::fixture::{Cluster, wait_for_status};
use support::{Server, Setup, say};

use self::fixture::{Person, Space, World, image, log_in, template};

/// The name of a part of the test, and its function.
type Part = (&'static str, fn(&mut World));

#[test]
fn a_space_is_entered_through_a_server_that_does_not_host_it() {
    let Some(mut world) = World::start() else { return };
    let parts: [Part; 28] = [
        ("logs", commands::logs_are_read_and_followed),
        ("end of a log", commands::a_follower_gets_the_last_lines_of_a_container),
        ("exec", commands::a_command_has_input_two_outputs_and_an_exit_code),
        ("unread input", commands::unread_input_does_not_cut_the_output),
        ("odd input", commands::input_that_would_block_is_awaited_and_unreadable_input_fails),
        ("shell", commands::a_shell_has_a_terminal_that_follows_the_window),
        ("busy resume", commands::a_terminal_that_resumes_on_a_busy_host_keeps_its_size),
        ("bad input", commands::bad_messages_get_a_clear_error),
        ("bare image", commands::an_image_needs_no_shell),
        ("auto-stop", commands::a_terminal_is_warned_of_an_auto_stop),
        ("forward", ports::a_port_on_loopback_is_forwarded),
        ("half-close", ports::a_service_reads_on_after_the_end_of_its_output),
        ("ssh", ports::ssh_and_rsync_use_the_stored_key),
        ("ssh and auto-stop", ports::ssh_is_warned_of_an_auto_stop),
        ("limit", ports::the_streams_of_a_user_are_limited),
        ("cp", files::files_are_copied_both_ways),
        ("contents", files::a_final_dot_copies_the_contents_of_a_folder),
        ("read-only", files::a_read_only_mount_stays_unchanged),
        ("names", files::any_name_is_copied),
        ("changing folder", files::a_changing_folder_is_copied_whole_or_fails),
        ("credentials", rights::origins_and_scopes_are_checked),
        ("guests", rights::guests_enter_only_while_the_owner_admits_them),
        ("resident", rights::a_resident_space_is_entered_only_from_its_zone),
        ("disconnect", endings::a_disconnect_hangs_up_as_ssh_does),
        ("stall", endings::a_stalled_reader_blocks_the_writer),
        ("runtime restart", endings::a_command_ends_after_a_restart_of_the_runtime),
        ("new session", endings::streams_outlast_the_session_between_two_servers),
        ("crash", endings::streams_end_with_the_hosting_server),
    ];
    for (name, part) in parts {
        let began = Instant::now();
        part(&mut world);
        if std::env::var_os("INSIDE_TIMES").is_some() {
            say(&format!("{name}: {:.1?}", began.elapsed()));
        }
    }
}

/// The leaf has no capabilities, like the packaged service, so it needs scripts and the relay.
#[test]
fn an_unprivileged_leaf_enters_its_own_space_offline() {
    let Some(podman) = support::podman::Podman::start() else { return };
    let folder = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start(1, "1h");
    let ann = cluster.user("ann");
    let template_id = template(&cluster.admin(), "tools", &image(&podman, &[]), &json!({"zones": ["leaf"]}));
    let mut setup: Setup = cluster.leaf_setup(&ann);
    setup.variables.push(("KNOT_SPACES_RUNTIME", podman.socket().display().to_string()));
    relay::drop_privileges(&mut setup, folder.path());
    let leaf = Server::start(setup);
    wait_for_status(&leaf, "synced", true);
    let person = Person::new(&leaf, log_in(&leaf, "ann"), folder.path());
    let space = Space::create(&person, "web", &template_id, &json!({}));
    cluster.cut();
    wait_for_status(&leaf, "state", "offline");
    space.start(&person, None);

    assert_eq!(person.sh("web", "echo offline"), "offline\n");
    let (_forward, address) = ports::forward(&person, "web", 7);
    let mut connection = ports::connect(address);
    ports::echo(&mut connection, b"through the relay");
    drop(connection);
    endings::disconnect(&person, &space, &podman);

    let mut connection = ports::connect(address);
    ports::echo(&mut connection, b"before the relay dies");
    person.sh("web", "kill -9 $(ps -o pid,args | grep 'knot-rela[y]' | awk '{ print $1 }')");
    assert_eq!(connection.read(&mut [0]).unwrap_err().kind(), ErrorKind::ConnectionReset);
    ports::echo(&mut ports::connect(address), b"through the next relay");
}
