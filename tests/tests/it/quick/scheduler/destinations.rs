//! Alerts reach relays and chat services that enforce their rules. Those are in `tests/clients/destinations.py`.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Lines};
use std::os::unix::fs::PermissionsExt;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use brickyard_tests::cluster::binary;
use brickyard_tests::{Run, wait};

const SERVICES: [&str; 5] = ["slack", "mattermost", "teams", "discord", "google_chat"];
const SELF_SIGN: &str = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -keyout key.pem \
                         -out cert.pem -days 2 -subj /CN=test -addext subjectAltName=IP:127.0.0.1";

/// The servers, and an alerts directory with their certificate and a password. The servers end when their input is closed.
struct Destinations {
    dir: tempfile::TempDir,
    _servers: Child,
    accepted: Lines<BufReader<ChildStdout>>,
    /// Of STARTTLS, implicit TLS and HTTPS.
    ports: Vec<String>,
}

impl Destinations {
    fn start() -> Result<Destinations> {
        Destinations::certified_by(&format!("{SELF_SIGN} -addext basicConstraints=critical,CA:FALSE"))
    }

    /// `certify` is a script that writes `key.pem` and `cert.pem`.
    fn certified_by(certify: &str) -> Result<Destinations> {
        let dir = tempfile::tempdir()?;
        let script = format!(
            "{certify}\numask 077; echo 'a secret' >password; echo wrong >wrong; touch lock; chmod 700 ."
        );
        Run::new("sh").args(["-ec", &script]).cwd(dir.path()).ok()?;
        let mut python = Command::new("/usr/bin/python3");
        python.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/clients/destinations.py")).current_dir(dir.path());
        let mut servers =
            python.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
        let mut accepted = BufReader::new(servers.stdout.take().context("no output")?).lines();
        let ports = accepted.next().context("no ports")??.split(' ').map(str::to_owned).collect();
        Ok(Destinations { dir, _servers: servers, accepted, ports })
    }

    /// Writes the rules. `DIR` in them is the directory.
    fn configure(&self, rules: &str) -> Result<()> {
        let path = self.dir.path().join("alerts.toml");
        std::fs::write(&path, rules.replace("DIR", &self.dir.path().to_string_lossy()))?;
        Ok(std::fs::set_permissions(path, PermissionsExt::from_mode(0o600))?)
    }

    fn command(&self, words: &[&str]) -> Result<Command> {
        let mut command = Command::new(binary()?);
        command.args(words).arg("--alerts").arg(self.dir.path()).env_clear().env("PATH", "/usr/bin:/bin");
        Ok(command)
    }

    fn dashboard(&self, root: &str) -> Result<Run> {
        let run = Run::new("env").arg("-i").arg(binary()?).args([
            "dashboard",
            "--listen=127.0.0.1:0",
            "--root",
            root,
        ]);
        Ok(run.arg("--alerts").arg(self.dir.path()))
    }

    /// Whether `alert test` has succeeded, and what it has printed.
    fn test(&self, rules: &str) -> Result<(bool, String)> {
        self.configure(rules)?;
        let output = self.command(&["alert", "test"])?.output()?;
        Ok((output.status.success(), String::from_utf8([output.stdout, output.stderr].concat())?))
    }

    /// The next messages that the servers have accepted, by their service.
    fn take(&mut self, count: usize) -> Result<BTreeMap<String, String>> {
        self.accepted
            .by_ref()
            .take(count)
            .map(|line| Ok(serde_json::from_str::<(String, String)>(&line?)?))
            .collect()
    }

    /// A webhook for each service, and one whose service refuses the payload.
    fn webhooks(&self) -> String {
        self.webhooks_at(SERVICES.into_iter().zip(SERVICES).chain([("google_chat", "json")]))
    }

    /// A webhook for each path and format.
    fn webhooks_at<'a>(&self, all: impl IntoIterator<Item = (&'a str, &'a str)>) -> String {
        let entry = |(path, format): (&str, &str)| {
            format!(
                "{{ url = 'https://127.0.0.1:{}/{path}', format = '{format}', ca_file = 'DIR/cert.pem' }}",
                self.ports[2]
            )
        };
        format!("webhooks = [{}]\n", Vec::from_iter(all.into_iter().map(entry)).join(", "))
    }
}

#[test]
fn mail_reaches_a_relay_that_demands_tls_and_a_login() -> Result<()> {
    let mut d = Destinations::start()?;
    let rules = |port: &str, more: &str| {
        format!("mail_to = ['admin@example.org']\n[mail]\nsmtp = '127.0.0.1:{port}'\n{more}")
    };
    let (login, trust) =
        ("user = 'ann@example.org'\npassword_file = 'DIR/password'\n", "ca_file = 'DIR/cert.pem'\n");
    for (more, cause) in [
        ("domain = 'example.org'".to_owned(), "530"),
        (login.to_owned(), "certificate"),
        (login.replace("/password", "/wrong") + trust, "535"),
    ] {
        let (is_sent, said) = d.test(&rules(&d.ports[0], &more))?;
        ensure!(
            !is_sent && said.starts_with("mail to admin@example.org: FAILED") && said.contains(cause),
            "{said}"
        );
    }
    for (port, tls) in [(0, ""), (1, "tls = 'implicit'")] {
        let said = d.test(&rules(&d.ports[port], &format!("{login}{trust}{tls}")))?;
        ensure!(said == (true, "mail to admin@example.org: sent\n".into()), "{said:?}");
        let mail = &d.take(1)?["mail"];
        ensure!(mail.contains("From: <ann@example.org>") && mail.contains("TEST: alerts reach"), "{mail}");
    }
    Ok(())
}

/// `openssl req -x509` marks the certificate as that of an authority.
#[test]
fn a_self_signed_authority_is_refused_in_words() -> Result<()> {
    let d = Destinations::certified_by(SELF_SIGN)?;
    let mail = format!(
        "mail_to = ['a@example.org']\n[mail]\nsmtp = '127.0.0.1:{}'\ndomain = 'example.org'\nca_file = 'DIR/cert.pem'",
        d.ports[0]
    );
    for rules in [d.webhooks_at([("slack", "slack")]), mail] {
        let (is_sent, said) = d.test(&rules)?;
        ensure!(!is_sent && said.contains("self-signed") && said.contains("CA:FALSE"), "{rules}: {said}");
    }
    Ok(())
}

#[test]
fn each_chat_service_and_a_command_get_their_own_payload() -> Result<()> {
    let mut d = Destinations::start()?;
    let (is_sent, said) = d.test(&(d.webhooks() + "commands = ['cat >DIR/got']"))?;
    ensure!(!is_sent && said.matches(": sent\n").count() == 6, "{said}");
    ensure!(said.contains("webhook 6 on 127.0.0.1: FAILED: it answered 400"), "{said}");
    let texts = d.take(SERVICES.len())?;
    ensure!(SERVICES.iter().all(|service| texts[*service].contains("TEST: alerts reach")), "{texts:?}");
    let got: serde_json::Value = serde_json::from_slice(&std::fs::read(d.dir.path().join("got"))?)?;
    ensure!(got["alerts"].is_array() && got["text"].is_string(), "{got}");
    Ok(())
}

#[test]
fn a_refusal_that_a_service_can_hide_is_noticed_and_tried_again() -> Result<()> {
    let mut d = Destinations::start()?;
    let rules = d.webhooks_at([("teams?busy=2", "teams"), ("discord?busy=2", "discord")]);
    let (is_sent, said) = d.test(&(rules + "rule.mount_down.after = '0s'"))?;
    ensure!(!is_sent && said.matches("FAILED: it answered 429").count() == 2, "{said}");
    let _dashboard = d.dashboard("/nowhere")?.start()?;
    let texts = d.take(2)?;
    ensure!(texts.len() == 2 && texts.values().all(|text| text.contains("cannot be read")), "{texts:?}");
    Ok(())
}

#[test]
fn a_long_alert_fits_every_service_and_a_refusal_is_listed() -> Result<()> {
    let mut d = Destinations::start()?;
    d.configure(&(d.webhooks() + "rule.mount_down.after = '0s'"))?;
    // The alert names this directory.
    let root = format!("/{}", "&".repeat(200)).repeat(15);
    let _dashboard = d.dashboard(&root)?.start()?;
    let texts = d.take(SERVICES.len())?;
    ensure!(SERVICES.iter().all(|service| texts[*service].contains("cannot be read")), "{texts:?}");
    wait::until_true("the refusal is listed", Duration::from_secs(60), || {
        let list = String::from_utf8(d.command(&["alert", "list"])?.output()?.stdout)?;
        Ok(list.contains("by webhook 6 on 127.0.0.1 failed") && list.contains("dropped: it answered 400"))
    })
}
