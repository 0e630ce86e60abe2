//! The content of a snapshot file: the JSON tree of etcd's old v2 store, with the membership as its only data.
//!
//! etcd 3.6 and older load it with the code of that store. So the tree also has the store's watcher history and
//! statistics, all empty. The store's own indexes are never read and only have to be plausible.

use std::collections::BTreeMap;

use forebay_proto::raftpb::ConfState;

use super::json::{attributes_fields, member_of_attributes, raft_attributes_fields, string};

/// A member as it is stored in the files.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MemberRecord {
    pub id: u64,
    /// Empty until the member has published its attributes.
    pub name: String,
    pub peer_urls: Vec<String>,
    /// Empty until the member has published its attributes.
    pub client_urls: Vec<String>,
    pub is_learner: bool,
}

/// The current and the removed members, and the cluster version.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Membership {
    pub members: Vec<MemberRecord>,
    /// IDs that must never be used again.
    pub removed: Vec<u64>,
    /// For example `3.7.0`. `None` until the leader has decided the version.
    pub cluster_version: Option<String>,
}

impl Membership {
    /// Returns the voters and learners, in order.
    pub fn conf_state(&self) -> ConfState {
        let ids = |is_learner: bool| {
            let members = self.members.iter().filter(|member| member.is_learner == is_learner);
            let mut ids: Vec<u64> = members.map(|member| member.id).collect();
            ids.sort_unstable();
            ids
        };
        ConfState { voters: ids(false), learners: ids(true), ..ConfState::default() }
    }

    /// Reads the data of a snapshot. Returns `None` if etcd does not write such data.
    pub fn from_snapshot_data(data: &[u8]) -> Option<Membership> {
        let tree: Tree = serde_json::from_slice(data).ok()?;
        let cluster = tree.root.child("0")?;
        let members = cluster.child("members").map(|members| members.children.iter().flatten());
        let member = |(id, node): (&String, &Stored)| {
            let value = |name| node.child(name).map_or("{}", |file| &file.value);
            let record = member_of_attributes(value("raftAttributes"), value("attributes"))?;
            Some(MemberRecord { id: u64::from_str_radix(id, 16).ok()?, ..record })
        };
        let removed = cluster.child("removed_members").map(|removed| removed.children.iter().flatten());
        Some(Membership {
            members: members.into_iter().flatten().map(member).collect::<Option<_>>()?,
            removed: removed
                .into_iter()
                .flatten()
                .map(|(id, _)| u64::from_str_radix(id, 16).ok())
                .collect::<Option<_>>()?,
            cluster_version: cluster.child("version").map(|version| version.value.clone()),
        })
    }

    /// Returns the data for [`forebay_proto::raftpb::Snapshot::data`].
    pub fn to_snapshot_data(&self) -> Vec<u8> {
        let mut members: Vec<_> = self.members.iter().collect();
        members.sort_unstable_by_key(|member| format!("{:x}", member.id));
        let members = members.into_iter().map(member_node).collect();
        let mut children = vec![Node::dir("members", members)];
        if !self.removed.is_empty() {
            let mut removed: Vec<_> = self.removed.iter().map(|id| format!("{id:x}")).collect();
            removed.sort_unstable();
            children.push(Node::dir("removed_members", removed.iter().map(|id| Node::file(id, "")).collect()));
        }
        if let Some(version) = &self.cluster_version {
            children.push(Node::file("version", version));
        }
        let root = Node::dir("", vec![Node::dir("0", children), Node::dir("1", Vec::new())]);

        let mut out = String::from("{\"Root\":");
        let mut last_index = 0;
        root.print(&mut out, "", &mut last_index);
        // An empty history with the capacity that the v2 store requires.
        const HISTORY: usize = 1000;
        out.push_str(",\"WatcherHub\":{\"EventHistory\":{\"Queue\":{\"Events\":[null");
        out.push_str(&",null".repeat(HISTORY - 1));
        out.push_str(&format!(
            "],\"Size\":0,\"Front\":0,\"Back\":0,\"Capacity\":{HISTORY}}},\"StartIndex\":0,\"LastIndex\":{last_index}}}}},\
             \"CurrentIndex\":{last_index},\"Stats\":{{"
        ));
        const COUNTERS: [&str; 16] = [
            "getsSuccess",
            "getsFail",
            "setsSuccess",
            "setsFail",
            "deleteSuccess",
            "deleteFail",
            "updateSuccess",
            "updateFail",
            "createSuccess",
            "createFail",
            "compareAndSwapSuccess",
            "compareAndSwapFail",
            "compareAndDeleteSuccess",
            "compareAndDeleteFail",
            "expireCount",
            "watchers",
        ];
        for (position, counter) in COUNTERS.iter().enumerate() {
            out.push_str(&format!("{}\"{counter}\":0", if position == 0 { "" } else { "," }));
        }
        out.push_str("},\"CurrentVersion\":2}");
        out.into_bytes()
    }
}

/// Returns true if the data of a snapshot has keys that clients wrote with the v2 API.
pub fn has_v2_keys(data: &[u8]) -> bool {
    let Ok(Tree { root }) = serde_json::from_slice(data) else { return false };
    root.child("1").and_then(|keys| keys.children.as_ref()).is_some_and(|keys| !keys.is_empty())
}

fn member_node(member: &MemberRecord) -> Node {
    let mut attributes = String::from("{");
    attributes_fields(&mut attributes, member);
    attributes.push('}');
    let mut raft_attributes = String::from("{");
    raft_attributes_fields(&mut raft_attributes, member);
    raft_attributes.push('}');
    let mut files = Vec::new();
    // A member that has not published its attributes has none here.
    if attributes != "{}" {
        files.push(Node::file("attributes", &attributes));
    }
    files.push(Node::file("raftAttributes", &raft_attributes));
    Node::dir(&format!("{:x}", member.id), files)
}

/// The part of the tree that contains the membership.
#[derive(serde::Deserialize)]
struct Tree {
    #[serde(rename = "Root")]
    root: Stored,
}

#[derive(serde::Deserialize)]
struct Stored {
    #[serde(rename = "Value", default)]
    value: String,
    #[serde(rename = "Children", default)]
    children: Option<BTreeMap<String, Stored>>,
}

impl Stored {
    fn child(&self, name: &str) -> Option<&Stored> {
        self.children.as_ref()?.get(name)
    }
}

/// A directory or a file of the tree.
struct Node {
    name: String,
    value: String,
    children: Option<Vec<Node>>,
}

impl Node {
    fn dir(name: &str, children: Vec<Node>) -> Self {
        Self { name: name.to_owned(), value: String::new(), children: Some(children) }
    }

    fn file(name: &str, value: &str) -> Self {
        Self { name: name.to_owned(), value: value.to_owned(), children: None }
    }

    fn print(&self, out: &mut String, parent: &str, last_index: &mut u64) {
        let path = if self.name.is_empty() { String::new() } else { format!("{parent}/{}", self.name) };
        if self.children.is_none() {
            *last_index += 1;
        }
        out.push_str("{\"Path\":");
        string(out, if path.is_empty() { "/" } else { &path });
        out.push_str(&format!(
            ",\"CreatedIndex\":{last_index},\"ModifiedIndex\":{last_index},\"ExpireTime\":\"0001-01-01T00:00:00Z\",\"Value\":"
        ));
        string(out, &self.value);
        out.push_str(",\"Children\":");
        let Some(children) = &self.children else {
            out.push_str("null}");
            return;
        };
        out.push('{');
        for (position, child) in children.iter().enumerate() {
            if position > 0 {
                out.push(',');
            }
            string(out, &child.name);
            out.push(':');
            child.print(out, &path, last_index);
        }
        out.push_str("}}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_membership_survives_a_round_trip() {
        let learner =
            MemberRecord { id: 2, peer_urls: vec!["http://b:1".into()], is_learner: true, ..Default::default() };
        let membership = Membership { members: vec![learner], removed: vec![7, 0xab], cluster_version: None };
        assert_eq!(Membership::from_snapshot_data(&membership.to_snapshot_data()), Some(membership));
        assert_eq!(Membership::from_snapshot_data(b"{}"), None);
    }

    #[test]
    fn the_tree_is_shaped_as_the_file_of_a_real_member() {
        let membership = Membership {
            members: vec![MemberRecord {
                id: 0xe63f_4e71_8d56_175e,
                name: "m1".into(),
                peer_urls: vec!["http://127.0.0.1:21071".into()],
                client_urls: vec!["http://127.0.0.1:21070".into()],
                is_learner: false,
            }],
            removed: vec![],
            cluster_version: Some("3.7.0".into()),
        };
        let ours = String::from_utf8(membership.to_snapshot_data()).unwrap();
        // From the .snap file of a 3.7.1 member, with indexes and history blanked.
        let expected = r#"{"Root":{"Path":"/","CreatedIndex":0,"ModifiedIndex":0,"ExpireTime":"0001-01-01T00:00:00Z","Value":"","Children":{"0":{"Path":"/0","CreatedIndex":0,"ModifiedIndex":0,"ExpireTime":"0001-01-01T00:00:00Z","Value":"","Children":{"members":{"Path":"/0/members","CreatedIndex":0,"ModifiedIndex":0,"ExpireTime":"0001-01-01T00:00:00Z","Value":"","Children":{"e63f4e718d56175e":{"Path":"/0/members/e63f4e718d56175e","CreatedIndex":0,"ModifiedIndex":0,"ExpireTime":"0001-01-01T00:00:00Z","Value":"","Children":{"attributes":{"Path":"/0/members/e63f4e718d56175e/attributes","CreatedIndex":1,"ModifiedIndex":1,"ExpireTime":"0001-01-01T00:00:00Z","Value":"{\"name\":\"m1\",\"clientURLs\":[\"http://127.0.0.1:21070\"]}","Children":null},"raftAttributes":{"Path":"/0/members/e63f4e718d56175e/raftAttributes","CreatedIndex":2,"ModifiedIndex":2,"ExpireTime":"0001-01-01T00:00:00Z","Value":"{\"peerURLs\":[\"http://127.0.0.1:21071\"]}","Children":null}}}}},"version":{"Path":"/0/version","CreatedIndex":3,"ModifiedIndex":3,"ExpireTime":"0001-01-01T00:00:00Z","Value":"3.7.0","Children":null}}},"1":{"Path":"/1","CreatedIndex":3,"ModifiedIndex":3,"ExpireTime":"0001-01-01T00:00:00Z","Value":"","Children":{}}}},"WatcherHub":{"EventHistory":{"Queue":{"Events":[null,"#;
        assert_eq!(&ours[..expected.len()], expected);
        assert!(ours.ends_with(r#""expireCount":0,"watchers":0},"CurrentVersion":2}"#));
        assert_eq!(ours.matches("null").count(), 1000 + 3);
        assert_eq!(Membership::from_snapshot_data(ours.as_bytes()), Some(membership));
    }
}
