//! Every option changes the submission, gives a warning, or is refused by name. A new option fails here until it does.
#![allow(clippy::unwrap_used)]

use plan::config::settings::Settings;
use plan::config::testing;
use queue::submission::Spec;

use crate::job::options::getopt::{self, Takes};
use crate::job::options::{Options, Tool, directives, ineffective, parse, slurm, text};
use crate::job::request;

/// Samples for the Slurm options that do not take the value 2, or need others. The option under test is in brackets.
const SLURM: &str = "\
[--begin=2099-01-01]; [--clusters=brickyard]; [--cluster=brickyard]; [--constraint=fast]; [--prefer=fast]; [--licenses=lic]
[--cpu-bind=cores]; [--gpu-bind=closest]; [--mem-bind=local]; [--distribution=cyclic]; [--hint=nomultithread]
[--gres=gpu]; --gres=gpu [--cpus-per-gpu=2]; --gres=gpu [--mem-per-gpu=2]; --gres=gpu [--ntasks-per-gpu=2]
--gres=gpu [--gres-flags=enforce-binding]; --sockets-per-node=2 [--gpus-per-socket=2]; [--nodefile=DIR/hosts]
-d afterok:1 [--kill-on-invalid-dep=yes]; [--mail-type=END]; [--mail-user=ann]; [--open-mode=append]; [--export=A=1]
-N2 [--no-kill]; --no-requeue [--requeue]; -N1-2 [--use-min-nodes]; -n2 [--overcommit]; [--retain=1d]";

const GRID_ENGINE: &str = "\
[-N x]; [-cwd]; [-wd /x]; [-o x]; [-e x]; [-i x]; [-j y]; [-S /x]; [-v A=1]; [-V]; [-notify]; [-snapshot]; [-b y]; [-shell n]
-soft [-hard] -l fast; [-soft] -l fast; [-l qos=high]; [-q x]; [-masterq x]; [-pe smp 2]; [-P x]; [-A x]; [-p -1]; [-R n]
[-tc 1]; [-t 1-2]; [-binding env linear:1]; [-ar x]; [-js 1]; [-hold_jid 1]; -t 1-2 [-hold_jid_ad 1]; [-a 209901011200]
[-r y]; [-ckpt x]; -ckpt x [-c 60]; [-m e]; [-M ann]; [-ac A=1]; -ac A=1 [-sc B=1]; -ac A=1 [-dc A]; [-w e]; [-h]; [-u ann]
[-help]; [--help]; -N x [-clear]; [-@ DIR/options]; [-terse]; [-C x]; [-sync y]; [-now y]; [-verify]; [-pty y]; [-noshell]
[-inherit]; [-nostdin]; [-verbose]; [-dl 01011200]; [-jsv x]; [-ot 1]; [-display x]
[-freeze x]; [-freeze_except x]; [-freeze_from 1]; [-retain 1d]; [-warm x]";

const PBS: &str = "\
[-V]; [-h]; [-n]; [-N x]; [-o x]; [-e x]; [-j oe]; [-d /x]; [-w /x]; [-S /x]; [-v A=1]; [-q x]; [-A x]; [-P x]; [-p -1]; [-r n]
[-a 209901011200]; [-m e]; [-M ann]; [-t 1-2]; [-J 1-2]; [-k oe]; [-W block=true]; [-W depend=afterok:1]; [-l walltime=1]
[-l cput=1]; [-l pcput=1]; [-l mem=1]; [-l vmem=1]; [-l pmem=1]; [-l pvmem=1]; -l mem=1 [-l pmem=2]; [-l file=1]; [-l procs=2]
[-l nodes=2]; [-l select=2]; [-l ncpus=2]; [-l ompthreads=2]; [-l mpiprocs=2]; [-l ngpus=1]; [-l host=x]; [-l fast]
[-l place=excl]; [-l naccesspolicy=singlejob]; -l select=2 [-l place=scatter]; -l select=2 [-l place=pack]";

/// The kept options that the steps act on. The others are only shown, which is no effect.
const FOR_STEPS: [&str; 4] = ["cpu-bind", "distribution", "gpu-bind", "mem-bind"];

/// A command line with and without the option under test.
struct Sample {
    option: String,
    with: String,
    without: String,
}

fn samples(table: &str) -> Vec<Sample> {
    let sample = |entry: &str| {
        let (before, rest) = entry.split_once('[').unwrap();
        let (own, after) = rest.split_once(']').unwrap();
        let option = own.split([' ', '=']).next().unwrap().to_owned();
        Sample { option, with: format!("{before}{own}{after}"), without: format!("{before}{after}") }
    };
    table.split([';', '\n']).map(sample).collect()
}

/// Requires a sample for each option that the source of a parser names.
fn assert_complete(samples: &[Sample], source: &str) {
    let is_option = |text: &&str| {
        let name = text.trim_start_matches('-');
        text.starts_with('-')
            && !name.is_empty()
            && name.chars().all(|char| char.is_alphabetic() || "_@".contains(char))
    };
    for option in source.split('"').filter(is_option) {
        assert!(samples.iter().any(|sample| sample.option == option), "{option} has no sample");
    }
}

struct Audit {
    settings: Settings,
    dir: tempfile::TempDir,
}

impl Audit {
    fn new() -> Audit {
        let hosts = "[[resource]]\nname = 'fast'\ntype = 'bool'\n[[resource]]\nname = 'lic'\nper = 'job'\ntotal = 2\n\
                     [[host]]\nname = 'n1'\nresources = { gpu = 2 }\n";
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join("hosts"), "n1\n").unwrap();
        std::fs::write(dir.path().join("options"), "-N x\n").unwrap();
        Audit { settings: testing::parse(&[("hosts.toml", hosts)]).unwrap(), dir }
    }

    fn spec(&self, o: &Options) -> Spec {
        let mut spec = Spec { name: "job".into(), dialect: o.dialect.clone(), ..Spec::default() };
        spec.apply(&request::overrides(o, "/here"));
        request::apply_to_submission(o, &mut spec, &self.settings);
        request::apply(o, spec.editable(0), &self.settings, None).unwrap();
        if let Some(job) = &mut spec.slurm {
            job.options.retain(|name, _| FOR_STEPS.contains(&name.as_str()));
            for shown in
                [&mut job.features, &mut job.gres, &mut job.licenses, &mut job.nodelist, &mut job.exclude]
            {
                shown.clear();
            }
        }
        spec
    }

    /// The submission, the warnings, and the options that the commands act on themselves.
    fn outcome(&self, o: &Options) -> String {
        let switches = [
            o.hold,
            o.all_variables,
            o.snapshot,
            o.terse,
            o.verify,
            o.help,
            o.inherit,
            o.no_stdin,
            o.verbose,
        ];
        let choices = [o.shell, o.binary, o.sync, o.now, o.terminal];
        let texts = (&o.prefix, &o.clusters, &o.hold_changes, &o.users, &o.warnings, &o.data);
        format!("{:?} {switches:?} {choices:?} {texts:?} {:?}", self.spec(o), o.validation)
    }

    /// False if the command does not take the sample's other options.
    fn check(&self, sample: &Sample, read: impl Fn(&str) -> Result<Options, String>) -> bool {
        let Ok(without) = read(&sample.without) else { return false };
        match read(&sample.with.replace("DIR", &self.dir.path().to_string_lossy())) {
            Ok(with) => {
                assert_ne!(self.outcome(&with), self.outcome(&without), "{} does nothing", sample.with)
            }
            Err(text) => {
                let is_refusal = ["cannot be", "isn't supported", "unknown option"]
                    .iter()
                    .any(|words| text.contains(words));
                assert!(is_refusal && text.contains(&sample.option), "{}: {text}", sample.with);
            }
        }
        true
    }
}

fn script(text: &str) -> Result<Options, String> {
    directives::read(text.as_bytes(), &Options::default(), "/here")
}

fn of_qsub(line: &str) -> Options {
    parse(Tool::Submit, text::split(line).unwrap()).unwrap().0
}

fn of_sbatch(line: &str) -> Result<Options, String> {
    let (given, _) = getopt::parse(&[slurm::OPTIONS], text::split(line)?, true)?;
    slurm::for_job(&given, "job").map_err(|refused| refused.text)
}

#[test]
fn every_option_has_an_effect_a_warning_or_a_refusal() {
    let audit = Audit::new();
    let mut of_slurm = samples(SLURM);
    for (name, _, takes) in slurm::OPTIONS {
        if of_slurm.iter().all(|sample| sample.option != format!("--{name}")) {
            of_slurm
                .extend(samples(&format!("[--{name}{}]", if *takes == Takes::Value { "=2" } else { "" })));
        }
    }
    for sample in &of_slurm {
        // `sbatch` reads `--quiet` itself.
        assert!(sample.option == "--quiet" || audit.check(sample, of_sbatch), "{}", sample.with);
        assert!(audit.check(sample, |line| script(&format!("#SBATCH -J base {line}"))), "{}", sample.with);
    }

    let of_grid_engine = samples(GRID_ENGINE);
    assert_complete(&of_grid_engine, include_str!("../../job/options/grid_engine.rs"));
    for sample in &of_grid_engine {
        let with_tool = |tool| audit.check(sample, |line| Ok(parse(tool, text::split(line)?)?.0));
        assert!([Tool::Submit, Tool::Remote, Tool::Alter].map(with_tool).contains(&true), "{}", sample.with);
        assert!(audit.check(sample, |line| script(&format!("#$ -A base {line}"))), "{}", sample.with);
    }

    let of_pbs = samples(PBS);
    assert_complete(&of_pbs, include_str!("../../job/options/pbs.rs"));
    for sample in &of_pbs {
        assert!(audit.check(sample, |line| script(&format!("#PBS -N base {line}"))), "{}", sample.with);
    }
}

#[test]
fn a_later_option_wins_in_either_dialect() {
    let audit = Audit::new();
    let request = |all: Vec<Options>| {
        let mut merged = Options::default();
        all.into_iter().for_each(|later| merged.merge(later));
        audit.spec(&merged).request
    };
    let directives = || script("#SBATCH -N2 -n3 --gpus-per-task=1 --mem-per-gpu=1 --qos=low").unwrap();
    let own = request(vec![of_qsub("-l gpu=1,h_vmem=1G"), directives()]);
    assert!(own.hard.is_empty() && own.hosts.is_some() && own.qos.is_some());
    let own = request(vec![directives(), of_qsub("-pe smp 2 -l h_vmem=1G,qos=high")]);
    let gpus = own.gpus.unwrap();
    assert_eq!(
        (own.hosts, own.qos, gpus.total, gpus.per_task, gpus.bytes_per_gpu),
        (None, None, Some(3), None, None)
    );
    assert_eq!(request(vec![directives(), of_qsub("-l gpu=1")]).gpus, None);
    let own = request(vec![of_qsub("-l reservation=a -binding linear:1"), of_qsub("-ar NONE -binding none")]);
    assert!(own.hard.is_empty() && own.reservation.is_none() && own.cores.binding.is_none());
}

#[test]
fn an_option_that_others_make_void_gives_a_warning() {
    let of_qrsh = |line: &str| parse(Tool::Remote, text::split(line).unwrap()).unwrap().0.warnings.len();
    assert_eq!(
        ["-inherit -nostdin -V -verbose", "-inherit -l h_rt=1", "-j y -terse"].map(of_qrsh),
        [0, 1, 2]
    );
    let in_job = |line: &str| ineffective::in_batch_job(&of_qsub(line), &of_qsub(line)).len();
    assert_eq!(["-b y -shell n", "-shell n", "-b y -shell n -S /bin/sh -C x"].map(in_job), [0, 1, 2]);
    for line in
        ["--switches=1", "--exclusive=mcs", "--gres=gpu:1 --gpus-per-node=2", "--hint=memory_bound -B 1"]
    {
        assert_eq!(of_sbatch(line).unwrap().warnings.len(), 1, "{line}");
    }
    assert_eq!(of_sbatch("--mem=0 --exclusive").unwrap().warnings, [""; 0]);
}

#[test]
fn a_request_is_fitted_to_the_cluster() {
    let mut audit = Audit::new();
    let refusal = |line: &str| {
        request::apply(&of_sbatch(line).unwrap(), Spec::default().editable(0), &audit.settings, None)
            .err()
            .map(|rejection| rejection.text)
    };
    assert_eq!(refusal("-M other,brickyard"), None);
    assert!(refusal("-M other").unwrap().contains("the only cluster is brickyard"));
    let two_gpus = of_sbatch("--gpus=2").unwrap();
    assert_eq!(audit.spec(&two_gpus).request.slots(), (1, 2));
    let files = [
        ("queues.toml", "[[queue]]\nname = 'a'\npe_list = ['smp']\n"),
        (
            "hosts.toml",
            "[[resource]]\nname = 'lic'\nper = 'slot'\ntotal = 2\n[[host]]\nname = 'n1'\nresources = { gpu = 2 }\n",
        ),
    ];
    audit.settings = testing::parse(&files).unwrap();
    assert_eq!(audit.spec(&two_gpus).request.parallel, None);
    assert!(audit.spec(&of_sbatch("-c4 -L lic").unwrap()).request.per_host.contains("lic"));
}
