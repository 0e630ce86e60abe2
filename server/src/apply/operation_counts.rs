//! Counts operations on the keyspace like etcd's metrics.

use forebay_keyspace::eval::{OpResult, TxnResult};
use forebay_proto::etcdserverpb::{PutRequest, RequestOp, TxnRequest, request_op::Request};

use crate::metrics::ApplyMetrics;

/// The number of operations in one request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OperationCounts {
    ranges: u64,
    puts: u64,
    put_bytes: i64,
    deletes: u64,
}

impl OperationCounts {
    /// Counts a range.
    pub fn range() -> OperationCounts {
        OperationCounts { ranges: 1, ..OperationCounts::default() }
    }

    /// Counts a deletion. It also counts as a range if it returns the previous values.
    pub fn deletion(reads_previous: bool) -> OperationCounts {
        OperationCounts { deletes: 1, ranges: reads_previous.into(), ..OperationCounts::default() }
    }

    /// Counts the end of a lease with this many keys.
    pub fn revocation(keys: usize) -> OperationCounts {
        OperationCounts { deletes: keys as u64, ..OperationCounts::default() }
    }

    /// Counts a put. It also counts as a range if it needs the previous version of the key.
    pub fn put(request: &PutRequest) -> OperationCounts {
        let reads_previous = request.prev_kv || request.ignore_value || request.ignore_lease;
        let put_bytes = (request.key.len() + request.value.len()) as i64;
        OperationCounts { puts: 1, put_bytes, ranges: reads_previous.into(), deletes: 0 }
    }

    /// Counts the operations that a transaction executed.
    pub fn txn(request: &TxnRequest, result: &TxnResult) -> OperationCounts {
        let mut tally = OperationCounts::default();
        tally.add_txn(request, result);
        tally
    }

    fn add_txn(&mut self, request: &TxnRequest, result: &TxnResult) {
        let ops = if result.succeeded { &request.success } else { &request.failure };
        for (op, result) in ops.iter().zip(&result.responses) {
            self.add_op(op, result);
        }
    }

    fn add_op(&mut self, op: &RequestOp, result: &OpResult) {
        match (&op.request, result) {
            (Some(Request::RequestTxn(txn)), OpResult::Txn(result)) => self.add_txn(txn, result),
            (Some(Request::RequestRange(_)), _) => self.add(OperationCounts::range()),
            (Some(Request::RequestPut(put)), _) => self.add(OperationCounts::put(put)),
            (Some(Request::RequestDeleteRange(delete)), _) => self.add(OperationCounts::deletion(delete.prev_kv)),
            (Some(Request::RequestTxn(_)) | None, _) => {}
        }
    }

    fn add(&mut self, other: OperationCounts) {
        self.ranges += other.ranges;
        self.puts += other.puts;
        self.put_bytes += other.put_bytes;
        self.deletes += other.deletes;
    }

    /// Adds the counts to the metrics.
    pub fn count(self, metrics: &ApplyMetrics) {
        let OperationCounts { ranges, puts, put_bytes, deletes } = self;
        if ranges + puts + deletes > 1 {
            metrics.txns.inc();
        }
        for (counter, count) in [(&metrics.ranges, ranges), (&metrics.puts, puts), (&metrics.deletes, deletes)] {
            if count > 0 {
                counter.inc_by(count);
            }
        }
        if put_bytes > 0 {
            metrics.put_bytes.add(put_bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use forebay_keyspace::{Keyspace, eval};
    use forebay_proto::etcdserverpb::{DeleteRangeRequest, RangeRequest};

    #[test]
    fn a_txn_counts_its_executed_operations_at_every_depth() {
        let op = |request| RequestOp { request: Some(request) };
        let put = |key: &'static str| {
            op(Request::RequestPut(PutRequest { key: key.into(), value: "12".into(), ..Default::default() }))
        };
        let range = op(Request::RequestRange(RangeRequest { key: "a".into(), ..Default::default() }));
        let delete = DeleteRangeRequest { key: "d".into(), prev_kv: true, ..Default::default() };
        let inner = TxnRequest { success: vec![put("b"), range], failure: vec![put("no")], ..Default::default() };
        let ops = vec![put("a"), op(Request::RequestTxn(inner)), op(Request::RequestDeleteRange(delete))];
        let request = TxnRequest { success: ops, ..Default::default() };
        let mut keyspace = Keyspace::new();
        let applied = eval::txn(&mut keyspace.write(), &|_| true, &request).unwrap();
        assert_eq!(
            OperationCounts::txn(&request, applied.without_ranges()),
            OperationCounts { ranges: 2, puts: 2, put_bytes: 6, deletes: 1 }
        );
    }
}
