//! The installer's HTTP client. It connects from ports that need root, as the boot server demands.

use std::io::{ErrorKind, Write};
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::{Method, Request};
use hyper_util::rt::TokioIo;
use serde::de::DeserializeOwned;
use tokio::net::{TcpSocket, TcpStream};
use tokio::runtime::Runtime;
use tokio::time::timeout;

use crate::boot::protocol::{self, Progress};
use crate::presence::{Report, Stage};
use crate::records::Version;
use crate::values::DiskName;

/// The longest silence of the server. It covers a switch that takes half a minute to forward a new link.
const SILENCE: Duration = Duration::from_secs(90);
/// The most characters of a report. That describes about 60 disks.
const MESSAGE_MAX: usize = 8000;

#[derive(Debug)]
pub struct Client {
    server: SocketAddrV4,
    runtime: Runtime,
}

impl Client {
    pub fn new(server: SocketAddrV4) -> Result<Client> {
        Ok(Client { server, runtime: tokio::runtime::Builder::new_current_thread().enable_all().build()? })
    }

    async fn connect(&self) -> Result<TcpStream> {
        // Some controllers take the ports 623 and 664 for themselves.
        for port in (700..protocol::FIRST_UNPRIVILEGED_PORT).rev() {
            let socket = TcpSocket::new_v4()?;
            match socket.bind((Ipv4Addr::UNSPECIFIED, port).into()) {
                Err(error) if error.kind() == ErrorKind::AddrInUse => continue,
                bound => bound?,
            }
            return Ok(timeout(SILENCE, socket.connect(self.server.into())).await??);
        }
        bail!("no port is free")
    }

    async fn exchange(&self, method: Method, path: &str, body: Vec<u8>, to: &mut impl Write) -> Result<()> {
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(self.connect().await?)).await?;
        // Its errors arrive through the response.
        tokio::spawn(connection);
        let request = Request::builder().method(method).uri(path).header("host", self.server.to_string());
        let request = request.header(protocol::STABLE_NAMES, "1");
        let mut response =
            timeout(SILENCE, sender.send_request(request.body(Full::<Bytes>::from(body))?)).await??;
        let (is_refused, mut reason) = (!response.status().is_success(), Vec::new());
        let to: &mut dyn Write = if is_refused { &mut reason } else { to };
        while let Some(frame) = timeout(SILENCE, response.frame()).await? {
            to.write_all(&frame?.into_data().unwrap_or_default())?;
        }
        ensure!(!is_refused, "{}", String::from_utf8_lossy(&reason));
        Ok(())
    }

    fn call(&self, method: Method, path: &str, body: Vec<u8>, to: &mut impl Write) -> Result<()> {
        let done = self.runtime.block_on(self.exchange(method, path, body, to));
        done.with_context(|| format!("http://{}{path}", self.server))
    }

    pub fn download(&self, path: &str, to: &mut impl Write) -> Result<()> {
        self.call(Method::GET, path, Vec::new(), to)
    }

    fn json<T: DeserializeOwned>(&self, method: Method, path: &str) -> Result<T> {
        let mut answer = Vec::new();
        self.call(method, path, Vec::new(), &mut answer)?;
        serde_json::from_slice(&answer).with_context(|| format!("cannot understand the answer to {path}"))
    }

    pub fn get_json<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        self.json(Method::GET, path)
    }

    pub fn post_json<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        self.json(Method::POST, path)
    }

    pub fn report(&self, stage: Stage, message: &str, described: &[DiskName]) -> Result<()> {
        let report = Report { version: Version, stage, message: message.chars().take(MESSAGE_MAX).collect() };
        let described = described.iter().take(protocol::DESCRIBED_MAX).cloned().collect();
        self.call(
            Method::POST,
            protocol::REPORT,
            serde_json::to_vec(&Progress { report, described })?,
            &mut std::io::sink(),
        )
    }
}
