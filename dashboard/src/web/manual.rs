//! Serves the manual that the packages install, and names its page for each kind of finding.

use std::path::Path;

use axum::Router;
use axum::http::{HeaderValue, StatusCode, header};
use axum::middleware::map_response;
use axum::response::{Redirect, Response};
use axum::routing::get;
use health::Kind;
use tower_http::services::ServeDir;

/// Where the packages install the book.
pub(super) const DIR: &str = "/usr/share/doc/brickyard/html";
/// The book has inline scripts and styles, and no text of users.
const POLICY: &str = "default-src 'self' 'unsafe-inline' data:; base-uri 'none'; frame-ancestors 'none'";
const MISSING: &str =
    "This host has no such page of the manual. The packages install it, and `./dev docs` renders it.\n";

/// The routes below `/manual`.
pub(super) fn routes<S: Clone + Send + Sync + 'static>(dir: &Path) -> Router<S> {
    let files = ServeDir::new(dir).fallback(get(async || (StatusCode::NOT_FOUND, MISSING)));
    let permit = async |mut response: Response| {
        response.headers_mut().insert(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static(POLICY));
        response
    };
    // The links of the first page are relative, so its address needs the slash.
    let first_page = get(async || Redirect::permanent("/manual/"));
    Router::new().route("/manual", first_page).nest_service("/manual/", files).layer(map_response(permit))
}

/// The address of the page on a kind of finding.
pub(super) fn link(kind: Kind) -> String {
    let (page, heading) = place(kind);
    format!("/manual/admin/{page}.html#{heading}")
}

/// A page of `docs/admin`, and the anchor of a heading there (`each_kind_of_finding_has_a_heading`).
fn place(kind: Kind) -> (&'static str, &'static str) {
    match kind {
        Kind::NamespaceDown => ("namespace", "loss-of-quorum"),
        Kind::NamespaceServerDown => ("namespace", "a-server-is-down"),
        Kind::NamespaceSpaceLow => ("namespace", "a-servers-disk-is-full-or-fails"),
        Kind::BrickDown | Kind::ReplicasMissing => ("failures", "a-disk-has-failed"),
        Kind::HostDown | Kind::NotRunning => ("failures", "a-host-is-down"),
        Kind::DataUnavailable => ("failures", "all-replicas-of-a-chain-are-down"),
        Kind::CorruptBlock => ("failures", "a-block-is-corrupt"),
        Kind::LinkDown => ("failures", "two-bricks-cannot-reach-each-other"),
        Kind::SpaceLow | Kind::PoolSpaceLow | Kind::RepairSpaceLow | Kind::FilesystemFull => {
            ("bricks", "capacity")
        }
        Kind::BrickSlow => ("bricks", "slow-disks"),
        Kind::ScrubLate => ("bricks", "scrubbing"),
        Kind::BackgroundPaused => ("bricks", "background-work"),
        Kind::PoolAtRisk | Kind::RebuildFailed => ("classes", "failures"),
        Kind::JobsStalled => ("classes", "monitoring"),
        Kind::SnapshotLate | Kind::MergesStalled => ("snapshots", "monitoring"),
        Kind::MirrorLag => ("mirror", "failures"),
        Kind::BackupLate => ("backup", "late-backups"),
        Kind::ClockSkew => ("status", "clocks"),
        Kind::NoRedundancy => ("status", "accept-a-finding"),
        Kind::CredentialExpires => ("credentials", "renew"),
        Kind::MountDown => ("mount-options", "after-a-crash-of-the-mount-process"),
        Kind::MasterDown | Kind::MasterFailover => ("failover", "masters"),
        Kind::Configuration => ("scheduler", "saving-a-configuration-file"),
        Kind::QueueError => ("queues", "prolog-and-epilog"),
        Kind::GpusMissing => ("gpus", "what-an-agent-finds"),
        Kind::Metric => ("alerts", "rules"),
        Kind::ServiceDown => ("services", "health-checks-and-restarts"),
        Kind::ServiceFailover => ("services", "failover"),
        Kind::VmFailed | Kind::VmWaits => ("vms", "settings"),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use std::io::{Read, Write};

    use hyper_util::rt::TokioIo;
    use hyper_util::service::TowerToHyperService;
    use strum::VariantNames;

    use super::*;

    #[test]
    fn each_kind_of_finding_has_a_heading() {
        for name in Kind::VARIANTS {
            let (page, heading) = place(name.parse().unwrap());
            let path = format!("{}/../docs/admin/{page}.md", env!("CARGO_MANIFEST_DIR"));
            let text = std::fs::read_to_string(path).unwrap().to_lowercase().replace('\'', "");
            assert!(text.contains(&format!("# {}\n", heading.replace('-', " "))), "{name}: {page}#{heading}");
        }
    }

    async fn fetch(dir: &Path, path: &str) -> String {
        let (mut ours, theirs) = std::os::unix::net::UnixStream::pair().unwrap();
        write!(ours, "GET {path} HTTP/1.0\r\n\r\n").unwrap();
        theirs.set_nonblocking(true).unwrap();
        let theirs = TokioIo::new(tokio::net::UnixStream::from_std(theirs).unwrap());
        let service = TowerToHyperService::new(routes::<()>(dir));
        hyper::server::conn::http1::Builder::new().serve_connection(theirs, service).await.unwrap();
        let mut answer = String::new();
        ours.read_to_string(&mut answer).unwrap();
        answer
    }

    #[tokio::test]
    async fn only_the_book_is_served() {
        let dir = tempfile::tempdir().unwrap();
        let book = dir.path().join("html");
        std::fs::create_dir(&book).unwrap();
        std::fs::write(book.join("index.html"), "first page").unwrap();
        std::fs::write(dir.path().join("secret"), "").unwrap();
        let first = fetch(&book, "/manual/").await;
        assert!(
            first.ends_with("first page") && first.contains("text/html") && first.contains(POLICY),
            "{first}"
        );
        assert!(fetch(&book, "/manual").await.contains("location: /manual/"));
        for path in ["/manual/none.html", "/manual/../secret", "/manual/%2e%2e/secret", "/manual//etc/passwd"]
        {
            assert!(fetch(&book, path).await.ends_with(MISSING), "{path}");
        }
    }
}
