//! Dependencies on the outcome of other jobs.
#![allow(clippy::unwrap_used)]

use super::*;
use crate::config::FINISHED_MAX;
use crate::dependency::Conditions;
use crate::planner::testing::Bench;
use crate::record::BAD_ENDS_MAX;
use crate::request::Waits;
use crate::{Command, Refusal, RunKey, TaskId};

fn bench() -> Bench {
    Bench::with_hosts(&[], &[("h", 20)])
}

fn all_of(list: Vec<Dependency>) -> Conditions {
    Conditions { list, ..Conditions::default() }
}

fn submit(bench: &mut Bench, array: Option<TaskRange>, conditions: Conditions) -> JobId {
    bench.submit(NewJob { array, waits: Waits { conditions, ..Waits::default() }, ..bench.job(0, "") })
}

fn after(bench: &mut Bench, kind: Kind, job: JobId) -> JobId {
    submit(bench, None, all_of(vec![Dependency::on(kind, job)]))
}

fn started(bench: &mut Bench) -> Vec<(JobId, u64)> {
    let mut tasks: Vec<_> = bench.dispatch().iter().map(|key| (key.job, key.task.0)).collect();
    tasks.sort();
    tasks
}

fn end(bench: &mut Bench, job: JobId, task: u64, status: i32) {
    bench.end(RunKey { job, task: TaskId(task), run: 1 }, status);
}

fn delete(bench: &mut Bench, job: JobId) {
    bench.command(0, &Command::Delete { job, tasks: None, force: false }).unwrap();
}

fn shown(bench: &Bench, job: JobId) -> String {
    bench.queue.open_dependencies(&bench.queue.jobs[&job])
}

/// Lets so many jobs end that the queue forgets the earlier ones.
fn forget(bench: &mut Bench) {
    for _ in 0..FINISHED_MAX {
        let job = bench.ask(1, "");
        delete(bench, job);
    }
}

#[test]
fn each_kind_waits_for_its_outcome() {
    for (status, is_early) in [(0, true), (0, false), (3, true), (3, false)] {
        let mut bench = bench();
        let first = submit(&mut bench, TaskRange::new(1, 2, 1), Conditions::default());
        let kinds = [Kind::Any, Kind::Ok, Kind::NotOk];
        let early = is_early.then(|| kinds.map(|kind| after(&mut bench, kind, first)));
        assert_eq!(started(&mut bench), [(first, 1), (first, 2)]);
        end(&mut bench, first, 1, status);
        assert!(started(&mut bench).is_empty());
        end(&mut bench, first, 2, 0);
        let [any, ok, not_ok] = early.unwrap_or_else(|| kinds.map(|kind| after(&mut bench, kind, first)));
        let (runs, stays, word) =
            if status == 0 { (ok, not_ok, "afternotok") } else { (not_ok, ok, "afterok") };
        assert_eq!(started(&mut bench), [(any, 1), (runs, 1)]);
        assert_eq!(shown(&bench, stays), format!("{word}:1(failed)"));
        assert!(bench.why(stays).contains("never"), "{}", bench.why(stays));
    }
}

#[test]
fn after_waits_for_the_start_and_a_task_stands_for_itself() {
    let mut bench = bench();
    let first = submit(&mut bench, TaskRange::new(1, 2, 1), Conditions::default());
    let second = after(&mut bench, Kind::After, first);
    let on_task = Dependency { task: Some(TaskId(2)), ..Dependency::on(Kind::Ok, first) };
    let third = submit(&mut bench, None, all_of(vec![on_task]));
    assert_eq!(
        [second, third].map(|job| shown(&bench, job)),
        ["after:1_*(unfulfilled)", "afterok:1_2(unfulfilled)"]
    );
    assert_eq!(started(&mut bench), [(first, 1), (first, 2)]);
    assert_eq!(started(&mut bench), [(second, 1)]);
    end(&mut bench, first, 2, 0);
    assert_eq!(started(&mut bench), [(third, 1)]);
}

#[test]
fn aftercorr_holds_task_by_task_and_else_for_the_whole_array() {
    let mut bench = bench();
    let first = submit(&mut bench, TaskRange::new(1, 5, 2), Conditions::default());
    let on_first = Conditions { cancels: true, ..all_of(vec![Dependency::on(Kind::Corresponding, first)]) };
    let second = submit(&mut bench, TaskRange::new(1, 5, 1), on_first);
    assert_eq!(started(&mut bench).len(), 3);
    end(&mut bench, first, 3, 0);
    end(&mut bench, first, 1, 1);
    assert_eq!(started(&mut bench), [(second, 3)]);
    assert_eq!(bench.queue.standing(&bench.queue.jobs[&second]).barred, Ranges::from_iter([0]));
    end(&mut bench, first, 5, 0);
    assert_eq!(started(&mut bench), [(second, 5)]);
    assert_eq!(bench.queue.cancelling(), [second]);
    bench.apply(bench.queue.cancel_barred(second, 0).unwrap());
    assert!(bench.queue.jobs[&second].bad_ends.keys().eq(&[1, 2, 4].map(TaskId)));
    assert_eq!(bench.queue.cancel_barred(second, 0), None);
}

#[test]
fn one_of_several_is_enough_with_a_question_mark() {
    let mut bench = bench();
    let [one, two] = [(); 2].map(|()| bench.ask(0, ""));
    let both = all_of([one, two].map(|job| Dependency::on(Kind::Ok, job)).to_vec());
    let either = submit(&mut bench, None, Conditions { any_of: true, cancels: true, ..both.clone() });
    submit(&mut bench, None, both);
    started(&mut bench);
    end(&mut bench, one, 1, 1);
    assert_eq!(shown(&bench, either), "afterok:1(failed)?afterok:2(unfulfilled)");
    assert_eq!(bench.queue.cancel_barred(either, 0), None);
    end(&mut bench, two, 1, 0);
    assert_eq!(started(&mut bench), [(either, 1)]);
}

#[test]
fn an_outcome_outlasts_the_memory_of_its_job() {
    let mut bench = bench();
    let [good, late] = [(); 2].map(|()| bench.ask(0, ""));
    let last =
        submit(&mut bench, None, all_of([good, late].map(|job| Dependency::on(Kind::Ok, job)).to_vec()));
    let stale = bench.queue.jobs[&last].new.clone();
    started(&mut bench);
    end(&mut bench, good, 1, 0);
    forget(&mut bench);
    bench.command(1000, &Command::Alter(Box::new(stale))).unwrap();
    end(&mut bench, late, 1, 0);
    assert_eq!(started(&mut bench), [(last, 1)]);
}

#[test]
fn an_unknown_outcome_is_no_success() {
    let mut bench = bench();
    let first = bench.ask(0, "");
    delete(&mut bench, first);
    forget(&mut bench);
    let [_, _, any] = [Kind::Ok, Kind::NotOk, Kind::Any].map(|kind| after(&mut bench, kind, first));
    assert_eq!(started(&mut bench), [(any, 1)]);
}

#[test]
fn a_failure_counts_however_many_came_before_it() {
    let mut bench = bench();
    let array = TaskRange::new(1, BAD_ENDS_MAX as u64 + 5, 1);
    let first = submit(&mut bench, array, Conditions::default());
    submit(&mut bench, array, all_of(vec![Dependency::on(Kind::Corresponding, first)]));
    delete(&mut bench, first);
    assert!(started(&mut bench).is_empty());
}

#[test]
fn singleton_runs_one_job_of_a_name_and_owner_at_a_time() {
    let mut bench = bench();
    let mut named = |user, array| {
        let waits =
            Waits { conditions: Conditions { singleton: true, ..Conditions::default() }, ..Waits::default() };
        bench.submit(NewJob { name: "same".into(), array, waits, ..bench.job(user, "") })
    };
    let (first, second, foreign) = (named(0, TaskRange::new(1, 2, 1)), named(0, None), named(1, None));
    assert_eq!(started(&mut bench), [(first, 1), (foreign, 1)]);
    assert_eq!(shown(&bench, second), "singleton(unfulfilled)");
    end(&mut bench, first, 1, 1);
    assert_eq!(started(&mut bench), [(first, 2)]);
    end(&mut bench, first, 2, 0);
    assert_eq!(started(&mut bench), [(second, 1)]);
}

#[test]
fn a_job_cannot_wait_for_itself() {
    let mut bench = bench();
    let first = bench.ask(0, "");
    let second = after(&mut bench, Kind::Ok, first);
    let mut changed = bench.queue.jobs[&first].new.clone();
    changed.waits.conditions = all_of(vec![Dependency::on(Kind::NotOk, second)]);
    assert!(matches!(bench.command(1000, &Command::Alter(Box::new(changed))), Err(Refusal::Invalid(_))));
}
