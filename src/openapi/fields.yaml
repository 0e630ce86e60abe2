# The meaning of each field of the JSON API. A name without a message holds for all messages that are not named.

header: The cluster, member and revision that this response comes from.
cluster_id: The ID of the cluster.
member_id: The ID of the member that responded.
ResponseHeader.revision: The revision of the store when the request was served. Each write that changes keys adds one.
raft_term: The raft term when the request was served.

# Keys
key: The key, or the first key of a range.
range_end: The first key after the range; empty for one key. For a prefix, raise its last byte by one. AA== means no end.
value: The value.
lease: The ID of the lease with whose end the key is deleted; 0 for none.
KeyValue.key: The key.
KeyValue.create_revision: The revision that created the key.
KeyValue.mod_revision: The revision of the last change of the key.
KeyValue.version: The number of puts since the key was created.
limit: The most keys to return; 0 for all.
RangeRequest.revision: The revision to read at; 0 for the current one. A compacted revision is an error.
sort_order: The order of the keys. Without it and without a target, they ascend by key.
sort_target: The field to sort by.
serializable: Reads without asking a quorum. This is faster, but may miss recent writes.
keys_only: Leaves out the values.
count_only: Returns only the number of keys.
min_mod_revision: Leaves out keys whose last change was before this revision.
max_mod_revision: Leaves out keys whose last change was after this revision.
min_create_revision: Leaves out keys that were created before this revision.
max_create_revision: Leaves out keys that were created after this revision.
kvs: The keys that were found.
more: True if the limit has left out keys.
count: The number of keys in the range, whatever the limit and the filters are.
range_response: The next part of the result. The last part has the header and the count.
PutRequest.key: The key to write.
prev_kv: Also returns keys and values as they were before the change.
ignore_value: Keeps the current value. The key must exist.
ignore_lease: Keeps the current lease. The key must exist.
PutResponse.prev_kv: The key before the put, if it existed and the request asked for it.
deleted: The number of deleted keys.
prev_kvs: The deleted keys, if the request asked for them.
CompactionRequest.revision: The oldest revision that stays readable.
physical: Waits until the old versions are removed from the db file.

# Transactions
compare: The conditions. All must hold for the success branch to run.
success: The operations that run if all conditions hold.
failure: The operations that run otherwise.
succeeded: True if all conditions held.
responses: One response for each operation of the branch that ran.
request_range: Reads keys. An operation has exactly one field.
request_put: Writes a key.
request_delete_range: Deletes keys.
request_txn: Runs a nested transaction.
response_range: The result of a read.
response_put: The result of a put.
response_delete_range: The result of a deletion.
response_txn: The result of a nested transaction.
Compare.result: The relation of the stored field to the given one. In a range, it must hold for every key.
Compare.target: The field of the key to compare.
Compare.version: The operand for VERSION. A missing key has 0.
Compare.create_revision: The operand for CREATE. A missing key has 0.
Compare.mod_revision: The operand for MOD. A missing key has 0.
Compare.value: The operand for VALUE. The condition fails if the key is missing.
Compare.lease: The operand for LEASE.

# Watches
create_request: Adds a watcher to the stream. A request has exactly one field.
cancel_request: Removes a watcher.
progress_request: Asks for the revision up to which all watchers of the stream have their events.
start_revision: The first revision whose changes are sent; 0 for changes from now on.
progress_notify: Sends the current revision from time to time while there are no events.
filters: The kinds of events to leave out.
WatchCreateRequest.watch_id: The ID that the watcher gets on this stream; 0 lets the server choose.
WatchCreateRequest.fragment: Allows the server to split a large response.
watch_id: The ID of the watcher on this stream.
created: True if this responds to a create request.
canceled: True if the watcher has ended.
WatchResponse.compact_revision: Set if the watcher ended because its revision is compacted. Read the keys again, then watch.
cancel_reason: The reason why the server ended the watcher.
WatchResponse.fragment: True if the events continue in the next response.
events: The changes, in the order of their revisions.
Event.type: The kind of change. PUT is the default, so it is left out.
Event.kv: The key after the change. A deletion has only the key and its revision.
Event.prev_kv: The key before the change, if the watcher asked for it.

# Leases
ID: The ID of the lease.
TTL: The seconds after which the lease ends unless it is renewed.
LeaseGrantRequest.ID: The ID that the lease gets; 0 lets the server choose.
LeaseGrantResponse.error: Not used.
LeaseKeepAliveResponse.TTL: The seconds that the lease has from now on; 0 if it no longer exists.
LeaseTimeToLiveRequest.keys: Also returns the keys of the lease.
LeaseTimeToLiveResponse.TTL: The seconds that the lease has left; -1 if it no longer exists.
LeaseTimeToLiveResponse.keys: The keys that are deleted when the lease ends.
grantedTTL: The seconds that the lease gets with each renewal.
leases: All leases.

# Members and maintenance
Member.ID: The ID of the member.
Member.name: The name of the member; empty until it has started once.
MemberRemoveRequest.ID: The ID of the member to remove.
MemberUpdateRequest.ID: The ID of the member whose peer URLs change.
MemberPromoteRequest.ID: The ID of the learner that becomes a voter.
peerURLs: The URLs at which other members reach the member.
clientURLs: The URLs at which clients reach the member.
isLearner: True if the member follows the log without a vote.
member: The added member.
members: All members.
linearizable: Asks a quorum, so that no recent change is missed.
targetID: The ID of the member that becomes the leader.
AlarmRequest.action: Lists, raises or clears alarms.
memberID: The ID of the member that the alarm is about.
alarm: The kind of alarm.
alarms: The alarms that were listed, raised or cleared.
DowngradeRequest.action: Checks, begins or cancels a downgrade.
DowngradeRequest.version: The version to go back to, such as 3.6.
DowngradeResponse.version: The current version of the cluster.
HashKVRequest.revision: The last revision to hash; 0 for the current one.
hash: The checksum.
HashKVResponse.compact_revision: The revision of the last compaction. Hashes can be compared only if this is equal.
hash_revision: The last revision that was hashed.
remaining_bytes: The bytes of the db file that follow this part.
blob: The next part of the snapshot.
SnapshotResponse.version: The storage version of the snapshot.
StatusResponse.version: The release of etcd whose API the member serves.
StatusResponse.leader: The ID of the leader; 0 if the member knows none.
dbSize: The bytes of the db file, including free pages.
dbSizeInUse: The bytes of the db file without free pages.
dbSizeQuota: The size of the db file at which writes are refused.
raftIndex: The last log entry that the member knows to be committed.
raftTerm: The current raft term.
raftAppliedIndex: The last log entry that the member has applied.
errors: Alarms and other problems of the member.
storageVersion: The version of the db file's format.
downgradeInfo: The state of a downgrade.
DowngradeInfo.enabled: True during a downgrade.
targetVersion: The version that the cluster goes back to.

# Users and roles
name: The name of the user.
user: The name of the user.
role: The name of the role.
AuthRoleAddRequest.name: The name of the role.
AuthRoleGrantPermissionRequest.name: The name of the role.
password: The password.
hashedPassword: Filled in by the server. Clients leave it empty.
options: The settings of the new user.
no_password: True if the user has no password, and is known only by a client certificate.
perm: The keys that the role may read or write.
permType: The allowed access.
roles: The names of the roles.
users: The names of all users.
token: The token for the header Authorization.
AuthStatusResponse.enabled: True if clients must authenticate.
authRevision: A number that grows with each change of users and roles.

# Locks and elections
LockRequest.name: The name of the lock.
LockRequest.lease: The ID of the lease with whose end the lock is released.
LockResponse.key: The key that exists while the lock is held.
UnlockRequest.key: The key from the response to the lock request.
CampaignRequest.name: The name of the election.
CampaignRequest.lease: The ID of the lease with whose end the leadership ends.
CampaignRequest.value: The value that observers see while this candidate leads.
leader: The proof of leadership, which a campaign returns.
LeaderKey.name: The name of the election.
LeaderKey.key: The key that exists while the candidate leads.
LeaderKey.rev: The revision that created the key.
LeaderRequest.name: The name of the election.
LeaderResponse.kv: The key and value of the current leader.
ProclaimRequest.value: The new value that observers see.
