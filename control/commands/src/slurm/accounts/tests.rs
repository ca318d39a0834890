//! Command lines of `sacctmgr` on a new cluster.

use super::*;

struct Cluster(tempfile::TempDir);

impl Cluster {
    fn new() -> Cluster {
        let dir = tempfile::tempdir().unwrap();
        files::layout::create(dir.path(), &[queue::paths::create]).unwrap();
        Cluster(dir)
    }

    /// The output, with the failure if there is one.
    fn run(&self, line: &str) -> String {
        let asked =
            Arguments::parse(&SACCTMGR_OPTIONS, &[], line.split(' ').map(str::to_owned).collect()).unwrap();
        let mut out = Vec::new();
        let failure = answer(&Layout::new(self.0.path()), &asked, &mut out).err();
        String::from_utf8(out).unwrap()
            + &failure.map(|failure| format!("failed: {}", failure.text)).unwrap_or_default()
    }

    fn change(&self, lines: &[&str]) {
        lines.iter().for_each(|line| assert_eq!(self.run(&format!("-iQ {line}")), "", "{line}"));
    }

    fn text(&self) -> String {
        std::fs::read_to_string(Layout::new(self.0.path()).config().join(users::FILE)).unwrap()
    }
}

#[test]
fn a_qos_is_added_changed_shown_and_deleted() {
    let cluster = Cluster::new();
    let stock = cluster.text();
    assert_eq!(
        cluster.run("-i add qos Low"),
        " Adding QOS(s)\n  low\n Settings\n  Description    = QOS Name\n"
    );
    assert_eq!(cluster.run("-i add qos low"), " Nothing new added.\nfailed: ");
    cluster.change(&[
        "add qos high priority=50 preempt=low MaxTRESPerUser=cpu=8,gres/gpu=2,mem=1536 maxwall=1-12 flags=DenyOnLimit",
        "modify qos where name=high set preempt+=normal MaxTRESPU=cpu=-1 GraceTime=90 MaxJobsPU=0 GrpNodes=3",
    ]);
    let show = "-nP show qos high format=name,prio,preempt,maxtrespu,maxwall,grace,maxjobspu,grptres,flags";
    assert_eq!(
        cluster.run(show),
        "high|50|low,normal|gres/gpu=2,mem=1.50G|1-12:00:00|00:01:30|0|node=3|DenyOnLimit\n"
    );
    assert_eq!(
        cluster.run("show qos format=name%-4,priority"),
        "Name   Priority \n---- ---------- \nnor+          0 \nhigh         50 \nlow           0 \n"
    );
    assert_eq!(cluster.run("-i delete qos low"), " Deleting QOS(s)...\n  low\n");
    cluster.change(&[
        "modify qos high set maxwall=-1 flags-=DenyOnLimit priority=-1 maxjobs=-1 grptres=node=-1",
    ]);
    assert_eq!(cluster.run(show), "high|0|normal|gres/gpu=2,mem=1.50G||00:01:30|||\n");
    assert!(cluster.text().starts_with(stock.trim_end()));
}

#[test]
fn users_get_the_qos_of_their_accounts_unless_they_have_their_own() {
    let cluster = Cluster::new();
    cluster.change(&["add qos high,low", "add account lab,course", "add user ann-x,bob-x account=lab"]);
    let show = "-nP show assoc format=account,user,qos,defaultqos";
    assert_eq!(cluster.run(show), "course||normal|\nlab||normal|\nlab|ann-x|normal|\nlab|bob-x|normal|\n");
    cluster.change(&[
        "modify user ann-x set qos+=high defaultqos=high",
        "modify account lab set qos+=low",
        "add user bob-x account=course",
        "modify user bob-x set defaultaccount=course adminlevel=operator maxjobs=3",
    ]);
    assert_eq!(
        cluster.run(show),
        "course||normal|\ncourse|bob-x|normal|\nlab||low,normal|\nlab|ann-x|high,low,normal|high\nlab|bob-x|low,normal|\n"
    );
    assert_eq!(
        cluster.run("-P show user format=user,defaultaccount,admin"),
        "User|Def Acct|Admin\nann-x|lab|None\nbob-x|course|Operator\n"
    );
    assert_eq!(cluster.run("-np show user bob-x format=account,maxjobs"), "course|3|\nlab|3|\n");
    assert_eq!(cluster.run("-nP show assoc qos=high format=user"), "ann-x\n");
    cluster.change(&["modify cluster brickyard set defaultqos=low"]);
    assert_eq!(cluster.run("-nP show cluster format=cluster,defaultqos"), "brickyard|low\n");
}

#[test]
fn a_refused_change_leaves_the_file_as_it_is() {
    let cluster = Cluster::new();
    cluster.change(&[
        "add qos high preempt=normal",
        "add account lab qos=high",
        "add user ann-x account=lab",
    ]);
    let before = cluster.text();
    for (line, words) in [
        ("add qos x usagefactor=2", "usagefactor=2 cannot be honoured"),
        ("add qos x maxtres=gres/gpu:a100=1", "gres/gpu:a100=1 is no limit of"),
        ("add qos x priority=high", "Bad priority value"),
        ("add qos x maxwall=0", "cannot be 0"),
        ("add qos a/b", "may only have"),
        ("add qos x cluster=other", "This cluster 'other' doesn't exist"),
        ("modify qos normal set preempt=high", "preempts itself"),
        ("modify qos nosuch set priority=1", "Nothing modified"),
        ("modify qos set priority=1", "No names given"),
        ("modify qos high priority=1", "Unknown condition: priority=1"),
        ("delete qos normal", "the cluster needs"),
        ("delete qos high", "the account lab has it as the default or the only QOS"),
        ("modify user ann-x set qos-=high", "no QOS left"),
        ("modify user ann-x set qos+=nosuch", "bad qos 'nosuch'"),
        ("modify user ann-x set grptres=cpu=1", "cannot be honoured"),
        ("modify user ann-x set maxjobs=0", "cannot be honoured"),
        ("add user bob-x account=nosuch", "This account 'nosuch' doesn't exist"),
        ("add user @staff account=lab", "not the name of a user"),
        ("add account sub parent=nosuch", "does not exist"),
        ("modify account lab set parent=lab", "cycle"),
        ("modify account lab set grptresmins=cpu=5", "the only budget"),
        ("delete user ann-x", "cannot be honoured"),
        ("show tres", "cannot be honoured"),
    ] {
        let said = cluster.run(&format!("-i {line}"));
        assert!(said.contains("failed: ") && said.contains(words), "{line}: {said}");
        assert_eq!(cluster.text(), before, "{line}");
    }
}
