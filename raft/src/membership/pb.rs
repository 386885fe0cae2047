//! Protobuf records for memberships and membership changes, used in snapshots, in logs and on the wire.
//!
//! A test checks these structs against `proto/longboat.proto`. Field numbers are never reused.

/// A member's location.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(super) struct Member {
    #[prost(uint64, tag = "1")]
    pub(super) replica: u64,
    #[prost(uint64, tag = "2")]
    pub(super) host: u64,
    /// Sixteen bytes, little-endian; empty while unknown.
    #[prost(bytes = "vec", tag = "3")]
    pub(super) store: Vec<u8>,
}

/// A membership.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(super) struct Membership {
    #[prost(uint64, repeated, tag = "1")]
    pub(super) voters: Vec<u64>,
    #[prost(uint64, repeated, tag = "2")]
    pub(super) outgoing: Vec<u64>,
    #[prost(uint64, repeated, tag = "3")]
    pub(super) learners: Vec<u64>,
    #[prost(uint64, repeated, tag = "4")]
    pub(super) learners_next: Vec<u64>,
    #[prost(bool, tag = "5")]
    pub(super) auto_leave: bool,
    #[prost(uint64, repeated, tag = "6")]
    pub(super) witnesses: Vec<u64>,
    #[prost(message, repeated, tag = "7")]
    pub(super) members: Vec<Member>,
    #[prost(uint64, repeated, tag = "8")]
    pub(super) removed: Vec<u64>,
    #[prost(uint64, tag = "9")]
    pub(super) change_id: u64,
    #[prost(message, repeated, tag = "10")]
    pub(super) promotions: Vec<Promotion>,
}

/// A non-voting member that becomes a voter once it has caught up.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(super) struct Promotion {
    #[prost(uint64, tag = "1")]
    pub(super) learner: u64,
    /// The voter that the member replaces; absent for none.
    #[prost(uint64, optional, tag = "2")]
    pub(super) replaces: Option<u64>,
}

/// One step of a membership change.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(super) struct Change {
    /// 1 add voter, 2 add learner, 3 remove, 4 update, 5 add witness.
    #[prost(uint32, tag = "1")]
    pub(super) kind: u32,
    #[prost(message, optional, tag = "2")]
    pub(super) member: Option<Member>,
    /// 0 never, 1 when caught up, 2 when caught up in place of `replaces`.
    #[prost(uint32, tag = "3")]
    pub(super) promotion: u32,
    #[prost(uint64, tag = "4")]
    pub(super) replaces: u64,
}

/// A membership change: the payload of a config entry.
#[derive(Clone, PartialEq, Eq, prost::Message)]
pub(super) struct ConfigChange {
    /// 0 automatic, 1 joint and left automatically, 2 joint and left explicitly.
    #[prost(uint32, tag = "1")]
    pub(super) transition: u32,
    #[prost(message, repeated, tag = "2")]
    pub(super) changes: Vec<Change>,
    /// The change id that the membership must have. Absent if the change applies to any membership.
    #[prost(uint64, optional, tag = "3")]
    pub(super) after: Option<u64>,
}

#[cfg(test)]
mod tests {
    /// Translates the prost structs in `source` into the lines of a `.proto` file.
    ///
    /// A full parser such as protox would change the features of RocksDB's build dependencies, so that test builds
    /// would compile RocksDB a second time.
    fn to_proto(source: &str) -> Vec<String> {
        let mut proto = vec![r#"syntax = "proto3";"#.to_owned(), "package longboat.raft;".to_owned()];
        let mut lines = code_lines(source).take_while(|line| *line != "#[cfg(test)]");
        while let Some(line) = lines.next() {
            if let Some(name) = line.strip_prefix("pub(super) struct ") {
                proto.push(format!("message {name}"));
            } else if line.starts_with("#[prost(") {
                let field = lines.next().expect("a field follows its attribute");
                proto.push(to_proto_field(line, field));
            } else if !line.starts_with("#[derive(") {
                proto.push(line.to_owned());
            }
        }
        proto
    }

    fn to_proto_field(attribute: &str, field: &str) -> String {
        let ["pub", "super", name, .., rust_type] = words(field)[..] else { panic!("unsupported field: {field}") };
        let ["prost", ref kind @ .., "tag", tag] = words(attribute)[..] else { panic!("no tag in {attribute}") };
        match kind {
            ["message", "optional"] => format!("{rust_type} {name} = {tag};"),
            ["message", "repeated"] => format!("repeated {rust_type} {name} = {tag};"),
            [scalar] | [scalar @ "bytes", "vec"] => format!("{scalar} {name} = {tag};"),
            [scalar, label @ ("optional" | "repeated")] => format!("{label} {scalar} {name} = {tag};"),
            _ => panic!("unsupported attribute: {attribute}"),
        }
    }

    fn words(line: &str) -> Vec<&str> {
        line.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|word| !word.is_empty()).collect()
    }

    fn code_lines(text: &str) -> impl Iterator<Item = &str> {
        text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with("//"))
    }

    #[test]
    fn prost_types_agree_with_the_proto_file() {
        let schema: Vec<&str> = code_lines(include_str!("../../proto/longboat.proto")).collect();
        assert_eq!(to_proto(include_str!("pb.rs")), schema, "pb.rs (left) differs from proto/longboat.proto (right)");
    }
}
