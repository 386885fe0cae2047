//! The syntax of a host's address: an IP address or a DNS name, and a port.

use serde::{Deserialize, Serialize};
use std::fmt;
use std::net::SocketAddr;
use std::str::FromStr;

/// The length limits of DNS, without the final dot.
const NAME_BYTES_MAX: usize = 253;
const LABEL_BYTES_MAX: usize = 63;

/// An IP address or a DNS name, with a port: `192.0.2.1:7000`, `[::1]:7000` or `localhost:7000`.
///
/// Create one by parsing text or from a [`SocketAddr`]. Parsing resolves nothing, and converts a name to lower case.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Address(pub(super) Target);

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Target {
    Ip(SocketAddr),
    Name(Box<str>, u16),
}

/// The reason why text is not an [`Address`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum AddressError {
    /// The port is missing or out of range.
    #[error(r#"an address must end with a port from 1 to 65535, as in "localhost:7000""#)]
    Port,
    /// The part before the port is neither an IP address nor a DNS name.
    #[error(
        "an address must start with an IPv4 address, an IPv6 address in brackets, or a DNS name of at most \
         {NAME_BYTES_MAX} ASCII letters, digits, hyphens, underscores and dots"
    )]
    Host,
}

impl Address {
    /// Returns the IP address and port, or `None` for a DNS name.
    pub fn socket_addr(&self) -> Option<SocketAddr> {
        match self.0 {
            Target::Ip(address) => Some(address),
            Target::Name(..) => None,
        }
    }

    /// Returns the port.
    pub fn port(&self) -> u16 {
        match self.0 {
            Target::Ip(address) => address.port(),
            Target::Name(_, port) => port,
        }
    }
}

impl FromStr for Address {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, AddressError> {
        let (name, port) = text.rsplit_once(':').ok_or(AddressError::Port)?;
        let port = port.parse().ok().filter(|port| *port != 0).ok_or(AddressError::Port)?;
        match text.parse() {
            Ok(address) => Ok(Self(Target::Ip(address))),
            Err(_) if is_name(name) => Ok(Self(Target::Name(name.to_ascii_lowercase().into(), port))),
            Err(_) => Err(AddressError::Host),
        }
    }
}

fn is_name(name: &str) -> bool {
    let name = name.strip_suffix('.').unwrap_or(name);
    let is_label = |label: &str| {
        (1..=LABEL_BYTES_MAX).contains(&label.len())
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };
    // A numeric last label is a mistyped IP address. The system's resolver would read `10.1` as 10.0.0.1.
    let is_numeric = name.rsplit('.').next().is_some_and(|last| last.bytes().all(|byte| byte.is_ascii_digit()));
    name.len() <= NAME_BYTES_MAX && name.split('.').all(is_label) && !is_numeric
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Target::Ip(address) => address.fmt(f),
            Target::Name(name, port) => f.pad(&format!("{name}:{port}")),
        }
    }
}

impl From<SocketAddr> for Address {
    fn from(address: SocketAddr) -> Self {
        Self(Target::Ip(address))
    }
}

impl TryFrom<String> for Address {
    type Error = AddressError;

    fn try_from(text: String) -> Result<Self, AddressError> {
        text.parse()
    }
}

impl From<Address> for String {
    fn from(address: Address) -> Self {
        address.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_parsed_or_refused_with_the_faulty_part() {
        for text in ["localhost:7000", "a-1.b_c.example.:1", "192.0.2.1:65535", "[::1]:7000"] {
            assert_eq!(text.parse::<Address>().map(String::from).as_deref(), Ok(text));
        }
        assert_eq!("LocalHost:1".parse::<Address>(), "localhost:1".parse());
        for text in ["", "localhost", "localhost:", "localhost:0", "192.0.2.1:0", "a:65536", "[::1]", "a:1 "] {
            assert_eq!(text.parse::<Address>(), Err(AddressError::Port), "{text}");
        }
        let (label, name) = (format!("{}:1", "a".repeat(64)), format!("{}aa:1", "a.".repeat(126)));
        for text in [":1", "::1:7000", "192.0.2.256:1", "10.1:1", "a..b:1", "tcp://a:1", " a:1", "é:1", &label, &name]
        {
            assert_eq!(text.parse::<Address>(), Err(AddressError::Host), "{text}");
        }
    }
}
