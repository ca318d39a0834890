//! Imports of the files in `department/`, and of single lines.

use plan::config::settings::{self, InForce, Member, Settings};
use plan::config::size::Size;

use super::*;

const DEPARTMENT: [(&str, &str); 6] = [
    ("slurm.conf", include_str!("department/slurm.conf")),
    ("hopper-nodes.conf", include_str!("department/hopper-nodes.conf")),
    ("gres.conf", include_str!("department/gres.conf")),
    ("cgroup.conf", include_str!("department/cgroup.conf")),
    ("accounts.cfg", include_str!("department/accounts.cfg")),
    ("qos.txt", include_str!("department/qos.txt")),
];

/// A new cluster, and a directory with Slurm's files.
struct Site {
    root: tempfile::TempDir,
    slurm: tempfile::TempDir,
}

impl Site {
    fn with(files: &[(&str, &str)]) -> Site {
        let site = Site { root: tempfile::tempdir().unwrap(), slurm: tempfile::tempdir().unwrap() };
        files::layout::create(site.root.path(), &[queue::paths::create]).unwrap();
        files.iter().for_each(|(name, text)| site.write(name, text.as_bytes()));
        site
    }

    fn write(&self, name: &str, bytes: &[u8]) {
        std::fs::write(self.slurm.path().join(name), bytes).unwrap();
    }

    fn layout(&self) -> Layout {
        Layout::new(self.root.path())
    }

    fn configure(&self, name: &str, text: &str) {
        let path = self.layout().config().join(name);
        files::publish(&path, text.as_bytes(), 0o644).unwrap();
        files::saved::mark(&path, text.as_bytes());
    }

    fn text(&self, name: &str) -> String {
        std::fs::read_to_string(self.layout().config().join(name)).unwrap_or_default()
    }

    /// The lines of the report lack the directory.
    fn import(&self, is_dry_run: bool) -> ImportReport {
        let path = |name: &str| Some(self.slurm.path().join(name)).filter(|path| path.exists());
        let conf = self.slurm.path().join("slurm.conf");
        let given = SlurmFiles {
            conf,
            accounts: path("accounts.cfg"),
            qos: path("qos.txt"),
            ..SlurmFiles::default()
        };
        let mut report = import_slurm(self.root.path(), &given, is_dry_run).unwrap();
        let dir = format!("{}/", self.slurm.path().display());
        for line in report.read.iter_mut().chain(&mut report.mistakes).chain(&mut report.remarks) {
            *line = line.replace(&dir, "");
        }
        report
    }

    fn settings(&self) -> Settings {
        InForce::load(&self.layout()).unwrap().settings
    }
}

/// The file, the line, the key and the verdict of each remark.
fn gist(report: &ImportReport) -> Vec<String> {
    let short = |line: &String| {
        let verdict = if line.contains(": not honoured: ") { "refused" } else { "differs" };
        format!("{} {verdict}", line.split('=').next().unwrap().replace(", line", ""))
    };
    report.remarks.iter().map(short).collect()
}

#[test]
fn a_department_with_gpus_moves_in() {
    let site = Site::with(&DEPARTMENT);
    let report = site.import(false);
    assert_eq!(report.mistakes, [""; 0]);
    assert_eq!(
        gist(&report),
        [
            "slurm.conf 15: SelectTypeParameters refused",
            "slurm.conf 20: Prolog differs",
            "slurm.conf 21: JobSubmitPlugins refused",
            "slurm.conf 24: PriorityWeightFairshare differs",
            "hopper-nodes.conf 3: Gres refused",
            "hopper-nodes.conf 3: Features refused",
            "slurm.conf 34: MaxNodes refused",
            "gres.conf 1: Cores differs",
            "gres.conf 2: Cores differs",
            "gres.conf 3: NodeName refused",
            "qos.txt 3: UsageFactor refused",
            "qos.txt 5: MinTRES refused",
            "accounts.cfg 5: GrpTRES refused",
            "accounts.cfg 9: GrpTRESMins refused",
            "accounts.cfg 13: AdminLevel differs",
            "accounts.cfg 16: User differs",
        ]
    );
    assert!(
        report.unneeded.contains(&"SlurmctldHost".to_owned()) && !format!("{report:?}").contains("secret")
    );
    assert!(report.kept[0].starts_with("keeps queue all.q"), "{:?}", report.kept);

    let settings = site.settings();
    let policy = &settings.policy;
    assert_eq!((settings.cluster_name(), policy.weight_ticket, policy.weight_qos), ("hopper", 1.0, 0.5));
    assert!(policy.bind_cores && policy.confine_gpus && policy.half_life.as_secs() == 14 * 86_400);
    let resources = |host: &str| settings.show_requests(&settings.hosts[host].resources);
    assert_eq!(resources("cpu04"), "avx512=TRUE,ib=TRUE,scratch=2048");
    assert_eq!([resources("gpu2"), resources("gpu3")], ["GPU_MEM:80GB=TRUE,gpu=4,ib=TRUE", "gpu=2"]);
    let gpus = settings.hosts["gpu1"].gpus.iter().flatten();
    let gpus: Vec<String> =
        gpus.map(|gpu| format!("{} {} {}", gpu.kind, gpu.files[0], gpu.node.unwrap())).collect();
    assert_eq!(
        gpus,
        ["a100 /dev/nvidia0 0", "a100 /dev/nvidia1 0", "a100 /dev/nvidia2 1", "a100 /dev/nvidia3 1"]
    );
    assert_eq!([settings.hosts["cpu01"].slots, settings.hosts["gpu3"].slots], [Some(32), Some(16)]);
    assert_eq!(settings.hosts["gpu3"].memory.as_ref().unwrap().amount(), Some(250_000 << 20));
    assert_eq!(settings.resources["matlab"].total.as_ref().unwrap().amount(), Some(10));

    let place = |name: &str| settings.queue_index(name).unwrap();
    let queue = |name: &str| &settings.queues[place(name)];
    let limits = ["batch", "gpu", "course"].map(|name| queue(name).limits["h_rt"].amount().unwrap());
    assert_eq!(limits, [172_800, 86_400, 1800]);
    assert_eq!(queue("gpu").hosts, ["gpu3", "gpu1", "gpu2"]);
    assert_eq!([queue("gpu").projects.join(","), queue("batch").projects.join(",")], ["vision,nlp", "*"]);
    assert_eq!(["cpu01", "gpu1"].map(|host| settings.queue_on(place("course"), host).seq_no), [1, 10]);
    assert_eq!(settings.access_lists[&queue("course").user_lists[0]], ["@students", "root"]);
    assert_eq!(queue("batch").prolog.as_deref(), Some("root@/etc/slurm/prolog.sh"));
    let defaults = crate::job::options::site_defaults(&site.layout()).unwrap();
    assert_eq!(defaults.queues.unwrap(), ["batch"]);
    assert_eq!(defaults.hard[0].value, "2000M");

    let urgent = &settings.qos["urgent"];
    assert_eq!(urgent.preempt, ["normal", "scavenger"]);
    assert_eq!((urgent.per_job.memory, urgent.total.gpu), (Some(Size::mib(3 << 19)), Some(4)));
    assert!(urgent.deny_on_limit && settings.qos["scavenger"].grace.as_secs() == 120);
    let may = |name: &str, account: &str| {
        let member = Member { name, groups: Some(&[]) };
        let admits = settings.admits(&settings.projects[account].user_lists, &[], member);
        (admits, settings.qos_list(name, Some(account)).join(","), settings.default_qos(name, Some(account)))
    };
    assert_eq!(may("ann", "vision"), (true, "normal,scavenger,urgent".into(), "normal"));
    assert_eq!(may("bob", "nlp"), (true, "normal,scavenger".into(), "normal"));
    assert_eq!(may("eve", "course"), (true, "scavenger".into(), "scavenger"));
    assert!(!may("mallory", "course").0 && !may("ann", "nlp").0);
    assert_eq!((settings.users["eve"].max_running, settings.users["bob"].shares), (Some(2), Some(5)));
    assert_eq!(settings.operators, ["ann"]);
    for rule in [
        "projects ai,nlp,vision to slots=96,gpu=8",
        "users eve projects course to h_vmem=16G",
        "users {*} queues gpu to gpu=4",
    ] {
        assert!(site.text("scheduler.toml").contains(rule), "{rule}");
    }
}

#[test]
fn files_saved_on_windows_mean_the_same() {
    let plain = Site::with(&DEPARTMENT);
    let expected = gist(&plain.import(false)).join("\n").to_lowercase();
    let as_utf8 = |text: &str| format!("\u{feff}{text}").into_bytes();
    let as_utf16 =
        |text: &str| format!("\u{feff}{text}").encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>();
    let as_latin1 = |text: &str| [text.as_bytes(), b"# Universit\xe4t"].concat();
    let encodings: [fn(&str) -> Vec<u8>; 3] = [as_utf8, as_utf16, as_latin1];
    for encode in encodings {
        let site = Site::with(&[]);
        for (name, text) in DEPARTMENT {
            let text =
                text.replace('\n', " \r\n").replace(" Nodes=", "\tNODES = ").replace("NodeName", "nodename");
            site.write(name, &encode(&text));
        }
        assert_eq!(gist(&site.import(false)).join("\n").to_lowercase(), expected);
        assert_eq!(site.settings(), plain.settings());
    }
}

#[test]
fn the_sites_settings_are_kept_or_named() {
    let site = Site::with(&DEPARTMENT);
    site.configure(
        "hosts.toml",
        "# ours\n[[host]]\nname = 'GPU3.example.org'\nslots = 8 # tuned\nworkstation = true\n",
    );
    site.configure("sge_request", "-l h_vmem=1G\n");
    let before = settings::read_texts(&site.layout()).unwrap();
    let dry = site.import(true);
    assert_eq!(settings::read_texts(&site.layout()).unwrap(), before);
    assert_eq!(site.text("sge_request"), "-l h_vmem=1G\n");
    let report = site.import(false);
    assert_eq!(report, dry);
    assert!(report.changes.contains(&"replaces host GPU3.example.org: slots = 8 with 16".to_owned()));
    assert!(report.kept.contains(&"keeps host GPU3.example.org: workstation = true".to_owned()));
    assert!(report.kept.contains(&"keeps sge_request: -l h_vmem=1G, which wins over slurm.conf".to_owned()));
    assert!(
        site.text("hosts.toml").starts_with("# ours\n") && site.text("hosts.toml").contains("16 # tuned")
    );
    assert!(site.text("sge_request").ends_with("\n-l h_vmem=1G\n"));

    let after = settings::read_texts(&site.layout()).unwrap();
    assert_eq!(site.import(false).changes, [""; 0]);
    assert_eq!(settings::read_texts(&site.layout()).unwrap(), after);
    site.write(
        "slurm.conf",
        DEPARTMENT[0].1.replace("MaxTime=30", "MaxTime=45").replace("=2000", "=3000").as_bytes(),
    );
    assert_eq!(
        site.import(false).changes,
        [
            r#"replaces queue course: limits.h_rt = "0:30:00" with "0:45:00""#,
            r#"replaces sge_request: "-q batch -l h_vmem=2000M" with "-q batch -l h_vmem=3000M""#,
        ]
    );
}

#[test]
fn gpus_are_listed_by_their_device_numbers() {
    let gres = "Name=gpu Type=b File=/dev/nvidia10\nName=gpu Type=a File=/dev/nvidia[8-9]";
    let site = Site::with(&[("slurm.conf", "NodeName=n Gres=gpu:3"), ("gres.conf", gres)]);
    assert!(site.import(false).mistakes.is_empty());
    let gpus = site.settings().host("n").unwrap().gpus.clone().unwrap();
    assert_eq!(
        Vec::from_iter(gpus.iter().map(|gpu| gpu.name())),
        ["/dev/nvidia8", "/dev/nvidia9", "/dev/nvidia10"]
    );
}

#[test]
fn a_mistake_is_named_and_changes_nothing() {
    for (name, text, words) in [
        (
            "slurm.conf",
            "\nNodeName=a \\\n CPUs=many",
            "slurm.conf, line 3: CPUs=many: it takes a whole number",
        ),
        ("slurm.conf", "", "slurm.conf: it has no settings"),
        ("slurm.conf", "# NodeName=a\n\n", "slurm.conf: it has no settings"),
        ("slurm.conf", "NodeName=a Feature=a, b", "line 1: b: it is not KEY=VALUE"),
        ("slurm.conf", "NodeName=a Feature=\"x", "a quote is open"),
        ("slurm.conf", "NodeName=n[1-99999999]", "more than 65536 hosts"),
        (
            "slurm.conf",
            "NodeName=a\nNodeName=a",
            "line 2: NodeName=a: it names a node or a machine for the second",
        ),
        ("slurm.conf", "NodeName=a Gres=gpu:a:b:1", "is not NAME[:TYPE][:COUNT]"),
        ("slurm.conf", "PartitionName=p Nodes=nosuch", "there is no node or node set nosuch"),
        ("slurm.conf", "PartitionName=p MaxTime=2h", "MaxTime=2h: it takes minutes"),
        ("slurm.conf", "PartitionName=a/b", "it takes names"),
        ("slurm.conf", "include slurm.conf", "the files include each other"),
        ("slurm.conf", "Include missing.conf", "missing.conf"),
        ("gres.conf", "Name=gpu File=nvidia0", "gres.conf, line 1: File=nvidia0: it takes paths"),
        ("accounts.cfg", "Cluster - 'other'", "the one cluster that slurm.conf names"),
        (
            "accounts.cfg",
            "Cluster - 'c'\nParent - 'x'\nUser - 'ann'",
            "line 3: User=ann: no earlier line defines",
        ),
        ("accounts.cfg", "Cluster - 'c'\nUser - '@all'", "not the name of a user"),
        ("accounts.cfg", "Cluster|Account|User", "a line of `sacctmgr dump`"),
        ("qos.txt", "Name|Priority\nhigh|x", "qos.txt, line 2: Priority=x"),
        ("qos.txt", "Name|Priority\nhigh|1|2", "it has 3 columns"),
    ] {
        let site = Site::with(&[("slurm.conf", "ClusterName=c\nNodeName=a Gres=gpu:1"), (name, text)]);
        let before = settings::read_texts(&site.layout()).unwrap();
        let mistakes = site.import(false).mistakes;
        assert!(mistakes.len() == 1 && mistakes[0].contains(words), "{text}: {mistakes:?}");
        assert_eq!(settings::read_texts(&site.layout()).unwrap(), before);
    }
}

#[test]
fn what_has_no_effect_is_named() {
    for (text, expected) in [
        ("Frobnicate=1", "slurm.conf 1: Frobnicate refused"),
        ("ClusterName=a\nClusterName=b", "slurm.conf 1: ClusterName refused"),
        ("KillWait=30 JobRequeue=0", "slurm.conf 1: JobRequeue refused"),
        ("DownNodes=a State=DOWN Reason=\"bad fan\"", "slurm.conf 1: DownNodes refused"),
        ("NodeName=a Feature=exclusive", "slurm.conf 1: Feature refused"),
        ("NodeName=a Gres=gpu:2", "slurm.conf 1: Gres differs"),
        ("PartitionName=a DefaultTime=5\nPartitionName=b", "slurm.conf 1: DefaultTime refused"),
        (
            "PartitionName=DEFAULT AllowQos=x\nPartitionName=a\nPartitionName=b",
            "slurm.conf 1: AllowQos refused",
        ),
        ("PartitionName=a AllowAccounts=x", "slurm.conf 1: AllowAccounts differs"),
        (
            "PreemptType=preempt/partition_prio\nPreemptMode=REQUEUE\nPartitionName=a",
            "slurm.conf 2: PreemptMode refused",
        ),
        ("AccountingStorageEnforce=limits", "slurm.conf 1: AccountingStorageEnforce refused"),
    ] {
        assert_eq!(gist(&Site::with(&[("slurm.conf", text)]).import(true)), [expected], "{text}");
    }
}

#[test]
fn a_higher_tier_suspends_a_lower_one_on_the_same_nodes() {
    let text = "PreemptType=preempt/partition_prio\nPreemptMode=SUSPEND,GANG\nNodeName=n[1-2]\n\
        PartitionName=DEFAULT DefaultTime=90\nPartitionName=owner Nodes=n1 PriorityTier=5\n\
        PartitionName=guest Nodes=ALL\nPartitionName=apart Nodes=n2";
    let site = Site::with(&[("slurm.conf", text)]);
    assert_eq!(site.import(false).remarks, [""; 0]);
    let queues = site.settings().queues;
    let pairs =
        queues.iter().flat_map(|queue| queue.subordinates.iter().map(|below| [&queue.name, &below.queue]));
    assert_eq!(pairs.collect::<Vec<_>>(), [["owner", "guest"]]);
    assert!(site.text("sge_request").contains("\n-l h_rt=1:30:00\n"));
}

#[test]
fn weights_parents_and_budgets_are_carried_over() {
    let conf = "PriorityWeightFairshare=1000\nPriorityWeightAge=100\nPriorityMaxAge=3-0\nPriorityFlags=MAX_TRES\n\
            PriorityUsageResetPeriod=QUARTERLY\nNodeName=n1 CPUs=2\n\
            PartitionName=main Nodes=n1 TRESBillingWeights=\"CPU=1.0,Mem=0.5G,GRES/gpu=8,GRES/gpu:h100=4\"\n";
    let accounts = "Cluster - 'lab'\nParent - 'root'\nAccount - 'physics':Fairshare=3:GrpTRESMins=gres/gpu=6000\n\
                Parent - 'physics'\nAccount - 'optics':Fairshare=parent\n";
    let site = Site::with(&[("slurm.conf", conf), ("accounts.cfg", accounts)]);
    assert_eq!(site.import(false).mistakes, [""; 0]);
    let settings = site.settings();
    let policy = &settings.policy;
    assert!(policy.fair_share_tickets > 0 && policy.max_age.as_secs() == 3 * 86_400);
    assert_eq!(
        (policy.weight_ticket, policy.weight_age, policy.budget_period),
        (1.0, 0.1, plan::config::billing::BudgetPeriod::Quarter)
    );
    let billing = policy.billing_in("main");
    assert_eq!(
        (billing.cpu, billing.memory, billing.gpu, billing.gpu_types["h100"], billing.largest),
        (1.0, 0.5, 8.0, 12.0, true)
    );
    let [physics, optics] = ["physics", "optics"].map(|name| &settings.projects[name]);
    assert_eq!(
        (physics.shares, physics.gpu_hours, optics.shares, optics.parent.as_deref()),
        (3, Some(100), 0, Some("physics"))
    );

    let basic = Site::with(&[("slurm.conf", &format!("PriorityType=priority/basic\n{conf}"))]);
    basic.import(false);
    assert_eq!(basic.settings().policy.fair_share_tickets, 0);
}
