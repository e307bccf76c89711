//! A team's working day, on each runtime that `KNOT_TEST_RUNTIMES` lists: `podman` by default, `docker` and `nomad`.

mod apart;
mod nodes;
mod scheduler;
mod team;
mod web;
mod work;

use self::team::Team;

type Part = (&'static str, fn(&mut Team));

const PARTS: [Part; 19] = [
    ("idle timeout", work::traffic_and_postponements_move_an_idle_stop),
    ("commands", work::commands_logs_and_ports_work),
    ("copies", work::copies_belong_to_the_user_and_outlive_a_restart),
    ("environment", work::a_shell_has_the_environment_of_the_image),
    ("resume", work::a_terminal_resumes_through_another_server),
    ("failure", work::a_failure_has_its_reason_and_last_lines),
    ("web login", web::a_port_has_a_login_of_its_own),
    ("web audience", web::the_owner_chooses_who_opens_a_port),
    ("web limit", web::a_space_at_its_limit_blocks_only_its_own_web_ports),
    ("web siblings", web::a_page_calls_the_ports_of_its_space),
    ("names", apart::a_bare_name_changes_no_space_of_another_user),
    ("networks", apart::users_do_not_reach_each_other),
    ("groups", apart::a_former_member_cannot_start_a_space),
    ("switches", apart::a_template_switches_ways_off),
    ("idle stop", work::an_idle_space_has_stopped),
    ("lost right", apart::work_outlives_a_connection_but_not_the_right),
    ("job file", scheduler::a_job_file_runs_and_follows_a_drain),
    ("refusals", scheduler::nomads_refusals_reach_the_user),
    // It adds members to the cluster, so it is the last.
    ("web tokens", web::no_token_of_knot_reaches_an_application),
];

#[test]
fn a_team_works_in_its_spaces() {
    for runtime in std::env::var("KNOT_TEST_RUNTIMES").as_deref().unwrap_or("podman").split_whitespace() {
        let Some(mut team) = Team::start(runtime) else { continue };
        for (name, part) in PARTS {
            println!("{runtime}: {name}");
            part(&mut team);
        }
    }
}
