//! Brickyard on a Debian 12 host with systemd, under Debian's Linux 6.1 and 5.10: `./dev test --kernels`.
//!
//! A boot under emulation is slow, so one test runs all checks in three boots of one disk. A check that fails is noted,
//! and the test goes on. To add a check, write a function that takes the [`Site`], and call it below.

mod confinement;
mod filesystem;
mod job;
mod jobs;
mod power;
mod reboot;
mod setup;
mod site;
mod stock;

use anyhow::Result;

use site::Site;

fn on_each_kernel(site: &mut Site) {
    site.check(filesystem::the_mount_agrees_with_one_on_another_kernel);
    site.check(jobs::the_peak_of_memory_is_accounted);
    site.check(jobs::a_job_over_its_memory_limit_is_killed);
    site.check(jobs::a_victim_of_the_hosts_oom_killer_is_not_blamed);
    site.check(confinement::jobs_have_only_their_own_gpus_and_cores);
    site.check(confinement::a_step_over_its_memory_limit_ends_alone);
}

#[test]
#[ignore = "boots Debian three times under emulation: ./dev test --kernels"]
fn a_debian_host_works_on_its_own_kernels() -> Result<()> {
    let mut site = Site::new()?;

    site.boot("6.1")?;
    site.install()?;
    on_each_kernel(&mut site);
    site.check(jobs::a_job_over_its_cpu_limit_is_killed);
    site.check(jobs::a_job_has_the_limits_of_a_login);
    site.check(jobs::only_the_queue_raises_the_default_limits);
    site.check(jobs::a_limited_job_outlasts_a_restart_of_the_agent);
    site.check(jobs::the_agents_memory_limit_covers_its_jobs);
    site.check(confinement::a_login_needs_a_job_and_ends_with_it);

    // The jobs wait until the master has heard from the restarted agent. `vm run` would be refused before that.
    let running = site.check(reboot::start_jobs);
    let vm = site.check(reboot::start_vm);
    site.stock.shut_down()?;
    let console = site.stock.console()?;
    site.boot("6.1")?;
    site.check_with(reboot::the_shutdown_was_clean, Some(console.as_str()));
    site.check_with(reboot::closed_files_and_saved_state_are_kept, running.as_ref());
    site.check_with(reboot::only_the_rerunnable_job_runs_again, running.as_ref());
    site.check_with(reboot::the_vm_has_powered_off_and_runs_again, vm);

    let on_cluster = site.check(power::write_to_the_cluster);
    let on_own_disk = site.check(power::write_to_servers_in_the_guest);
    site.stock.cut_power()?;
    site.check_with(power::the_cluster_has_all_synced_data, on_cluster);

    site.boot("5.10")?;
    site.check_with(power::the_guests_servers_have_all_synced_data, on_own_disk);
    on_each_kernel(&mut site);
    let on_cluster = site.check(power::write_to_the_cluster);
    site.stock.cut_power()?;
    site.check_with(power::the_cluster_has_all_synced_data, on_cluster);
    site.finish()
}
