//! Tells systemd the server's state, by the protocol of sd_notify(3).

use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::{env, io};

/// Sends a state such as `READY=1` to systemd, if systemd started this process and expects it.
pub(crate) fn notify_systemd(state: &str) {
    let Some(path) = env::var_os("NOTIFY_SOCKET") else { return };
    if let Err(error) = send_to_systemd(path.as_encoded_bytes(), state) {
        tracing::warn!(state, %error, "failed to notify systemd");
    }
}

/// Sends a state to systemd's socket. A path that begins with `@` is a name in the abstract
/// namespace.
fn send_to_systemd(path: &[u8], state: &str) -> io::Result<()> {
    let address = match path.strip_prefix(b"@") {
        Some(name) => abstract_address(name)?,
        None => {
            let path = std::str::from_utf8(path).map_err(io::Error::other)?;
            SocketAddr::from_pathname(path)?
        }
    };
    UnixDatagram::unbound()?.send_to_addr(state.as_bytes(), &address)?;
    Ok(())
}

#[cfg(target_os = "linux")]
fn abstract_address(name: &[u8]) -> io::Result<SocketAddr> {
    use std::os::linux::net::SocketAddrExt;
    SocketAddr::from_abstract_name(name)
}

#[cfg(not(target_os = "linux"))]
fn abstract_address(_name: &[u8]) -> io::Result<SocketAddr> {
    Err(io::Error::new(io::ErrorKind::Unsupported, "abstract socket names require Linux"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn received(socket: &UnixDatagram) -> Vec<u8> {
        let mut buffer = [0; 64];
        let length = socket.recv(&mut buffer).expect("something was sent");
        buffer[..length].to_vec()
    }

    #[test]
    fn systemd_is_notified_at_the_path_of_a_socket() {
        let directory = tempfile::tempdir().expect("create temp dir");
        let path = directory.path().join("notify");
        let socket = UnixDatagram::bind(&path).expect("the path is free");
        send_to_systemd(path.as_os_str().as_encoded_bytes(), "READY=1")
            .expect("the socket is open");
        assert_eq!(received(&socket), b"READY=1");
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn systemd_is_notified_at_an_abstract_name() {
        let name = format!("balsa-test-{}", std::process::id());
        let address = abstract_address(name.as_bytes()).expect("a name");
        let socket = UnixDatagram::bind_addr(&address).expect("the name is free");
        send_to_systemd(format!("@{name}").as_bytes(), "STOPPING=1").expect("the socket is open");
        assert_eq!(received(&socket), b"STOPPING=1");
    }

    #[test]
    fn a_missing_socket_of_systemd_is_an_error() {
        assert!(send_to_systemd(b"/nowhere/notify", "READY=1").is_err());
    }
}
