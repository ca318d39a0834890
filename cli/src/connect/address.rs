//! Addresses and host names on the command line.

use std::net::{SocketAddr, ToSocketAddrs};

use anyhow::{Context, Result, anyhow, bail};

/// The default port of a namespace server.
pub const NAMESPACE_PORT: u16 = 7000;

/// Resolves a list of namespace addresses such as `10.0.0.1:7000,master2`. The default port is [`NAMESPACE_PORT`]. A
/// name that does not resolve is skipped with a warning.
///
/// # Errors
/// No entry resolves.
pub fn addresses(list: &str) -> Result<Vec<SocketAddr>> {
    let (found, skipped) = resolve(list)?;
    for error in skipped {
        eprintln!("brickyard: skipping a server: {error:#}");
    }
    Ok(found)
}

/// As [`addresses`], but returns the warnings.
pub fn resolve(list: &str) -> Result<(Vec<SocketAddr>, Vec<anyhow::Error>)> {
    let (mut found, mut skipped) = (Vec::new(), Vec::new());
    for text in list.split(',').map(str::trim) {
        if text.is_empty() && list.contains(',') {
            bail!(
                "{list:?} has an empty entry at one end or between two commas; give HOST:PORT[,HOST:PORT...]"
            );
        }
        if text.is_empty() {
            break;
        }
        let with_port = match text.parse::<std::net::IpAddr>() {
            Ok(address) => SocketAddr::new(address, NAMESPACE_PORT).to_string(),
            Err(_) if text.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok()) => {
                text.to_owned()
            }
            Err(_) => format!("{text}:{NAMESPACE_PORT}"),
        };
        match with_port.to_socket_addrs().with_context(|| format!("cannot resolve the address {text:?}")) {
            Ok(resolved) => found.extend(with_own_addresses(text, resolved.collect())?),
            Err(error) => skipped.push(error),
        }
    }
    if found.is_empty() {
        let is_blank =
            || anyhow!("{list:?} names no address of the namespace: give HOST:PORT[,HOST:PORT...]");
        return Err(skipped.into_iter().next().unwrap_or_else(is_blank));
    }
    Ok((found, skipped))
}

/// Adds this host's addresses if `text` is a name that has only loopback addresses. The installers of Debian and Ubuntu
/// write `127.0.1.1 NAME` into `/etc/hosts`, while the host's servers listen on the address of an interface.
fn with_own_addresses(text: &str, resolved: Vec<SocketAddr>) -> Result<Vec<SocketAddr>> {
    let is_name = text.parse::<SocketAddr>().is_err() && text.parse::<std::net::IpAddr>().is_err();
    let is_own_name =
        is_name && !text.contains("localhost") && resolved.iter().all(|at| at.ip().is_loopback());
    let Some(port) = resolved.first().filter(|_| is_own_name).map(SocketAddr::port) else {
        return Ok(resolved);
    };
    let own = nodes::network::cards()?.into_iter().map(|card| SocketAddr::new(card.address, port));
    Ok(own.filter(|at| at.is_ipv4() && !at.ip().is_loopback()).chain(resolved).collect())
}

/// The addresses as the value of an option.
pub fn list(addresses: &[SocketAddr]) -> String {
    Vec::from_iter(addresses.iter().map(SocketAddr::to_string)).join(",")
}

/// Parses the name of a host. It appears in tables, so it must be one word.
///
/// # Errors
/// The name is empty, too long, or contains spaces or control characters.
pub fn host_name(text: &str) -> Result<String, String> {
    match text {
        "" => Err("it is empty: give the name of the host".to_owned()),
        _ if text.chars().any(|c| c.is_whitespace() || c.is_control()) => {
            Err("the name of a host cannot contain spaces".to_owned())
        }
        _ if text.len() > 255 => Err("it is too long: 255 bytes at most".to_owned()),
        _ => Ok(text.to_owned()),
    }
}

/// Parses an address and a port to listen on.
///
/// # Errors
/// The text is invalid. The message shows the expected form.
pub fn listen_address(text: &str) -> Result<SocketAddr, String> {
    if let Ok(address) = text.parse() {
        return Ok(address);
    }
    if let Ok(ip) = text.parse::<std::net::IpAddr>() {
        return Err(format!("it has no port: give one too, such as {}", SocketAddr::new(ip, NAMESPACE_PORT)));
    }
    if let Some((host, port)) = text.rsplit_once(':')
        && format!("{host}:1").parse::<SocketAddr>().is_ok()
    {
        return Err(format!("{port:?} is not a port: give a number up to 65535"));
    }
    Err(format!("give an IP address and a port, such as 127.0.0.1:{NAMESPACE_PORT}"))
}

/// Rejects an address that other hosts cannot connect to.
///
/// # Errors
/// The port is 0, or the address is the wildcard.
pub fn reachable(listen: SocketAddr) -> Result<SocketAddr> {
    if listen.port() == 0 || listen.ip().is_unspecified() {
        bail!("--listen {listen}: give the address and port at which other hosts reach this one");
    }
    Ok(listen)
}

/// Rejects an address that no local interface has, before it is published to other hosts. With `at_once`, the port
/// must also be free.
///
/// # Errors
/// The address is not local, or another program listens there.
pub fn ensure_local(listen: SocketAddr, at_once: bool) -> Result<()> {
    let port = if at_once { listen.port() } else { 0 };
    match std::net::TcpListener::bind((listen.ip(), port)) {
        Err(error) if error.kind() == std::io::ErrorKind::AddrNotAvailable => {
            bail!("--listen {listen}: this host has no such address: give one that `ip address` shows")
        }
        Err(error) if error.kind() == std::io::ErrorKind::AddrInUse => {
            bail!("--listen {listen}: another program listens there; stop it, or give another port")
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn port_in_use_is_rejected() {
        let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = taken.local_addr().unwrap();
        let error = ensure_local(address, true).unwrap_err().to_string();
        assert!(error.contains("another program listens there"), "{error}");
        ensure_local(address, false).unwrap();
    }

    #[test]
    fn own_name_gets_the_addresses_of_the_interfaces() {
        let loopback = vec!["127.0.1.1:71".parse().unwrap()];
        let all = with_own_addresses("master1:71", loopback.clone()).unwrap();
        for address in nodes::network::cards().unwrap().iter().map(|card| card.address) {
            assert_eq!(
                all.contains(&(address, 71).into()),
                address.is_ipv4() && !address.is_loopback(),
                "{all:?}"
            );
        }
        assert!(all.ends_with(&loopback));
        for text in ["127.0.1.1:71", "127.0.1.1", "localhost:71"] {
            assert_eq!(with_own_addresses(text, loopback.clone()).unwrap(), loopback, "{text}");
        }
        let remote = vec!["10.0.0.1:71".parse().unwrap()];
        assert_eq!(with_own_addresses("master2:71", remote.clone()).unwrap(), remote);
    }

    /// A missing port gets the default. An error quotes the invalid text.
    #[test]
    fn lists_of_addresses() {
        let parsed = addresses("10.0.0.1, 10.0.0.2:71,[::1]:72,::2").unwrap();
        let texts: Vec<String> = parsed.iter().map(SocketAddr::to_string).collect();
        assert_eq!(texts, ["10.0.0.1:7000", "10.0.0.2:71", "[::1]:72", "[::2]:7000"]);
        for wrong in ["", ",", "no such host", "10.0.0.1:99999"] {
            let error = addresses(wrong).unwrap_err().to_string();
            assert!(error.contains(wrong), "{error}");
        }
        for (wrong, expected) in [
            ("10.0.0.1", "10.0.0.1:7000"),
            ("::1", "[::1]:7000"),
            ("10.0.0.1:65536", "up to 65535"),
            ("[::1]:http", "up to 65535"),
            ("localhost:7000", "an IP address and a port"),
            ("nowhere", "an IP address and a port"),
            ("", "an IP address and a port"),
        ] {
            let error = listen_address(wrong).unwrap_err();
            assert!(error.contains(expected), "{wrong:?}: {error}");
        }
        assert_eq!(listen_address("[::1]:0").unwrap().to_string(), "[::1]:0");
        assert!(reachable("0.0.0.0:1".parse().unwrap()).is_err());
        assert!(reachable("10.0.0.1:0".parse().unwrap()).is_err());
        assert!(reachable("10.0.0.1:1".parse().unwrap()).is_ok());
    }
}
