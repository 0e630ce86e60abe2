//! Writes response messages directly from results.

use bytes::BytesMut;
use forebay_proto::etcdserverpb::ResponseHeader;
use prost::Message as _;

use super::{DeleteRangeResult, OpResult, PutResult, RangeResult, TxnResult};
use crate::{
    cold::ValueError,
    evict::COLD_LEN_MIN,
    protobuf::{int_field_len, message_field_len, put_int_field, put_message_head},
    record::{RecordForm, Version},
};

/// The field numbers of `ResponseHeader`, `RangeResponse`, `PutResponse`, `DeleteRangeResponse`, `TxnResponse` and
/// `ResponseOp`.
mod field {
    pub(super) const HEADER: u8 = 1;
    pub(super) const HEADER_REVISION: u8 = 3;
    pub(super) const RANGE_MORE: u8 = 3;
    pub(super) const RANGE_COUNT: u8 = 4;
    pub(super) const PUT_PREV_KV: u8 = 2;
    pub(super) const DELETE_DELETED: u8 = 2;
    pub(super) const DELETE_PREV_KVS: u8 = 3;
    pub(super) const TXN_SUCCEEDED: u8 = 2;
    pub(super) const TXN_RESPONSES: u8 = 3;
    pub(super) const OP_RANGE: u8 = 1;
    pub(super) const OP_PUT: u8 = 2;
    pub(super) const OP_DELETE_RANGE: u8 = 3;
    pub(super) const OP_TXN: u8 = 4;
}

/// The field of `RangeResponse` that holds the keys.
pub(super) const RANGE_KVS: u8 = 2;

/// A result that can be written as a response message.
pub trait Response {
    /// The revision in the header.
    fn revision(&self) -> i64;

    /// Returns true if [`Response::load`] must run before the result is written.
    fn is_cold(&self) -> bool;

    /// Returns true if the length is not known before [`Response::sort`].
    fn is_unsorted(&self) -> bool {
        false
    }

    /// Sorts the ranges that are ordered by cold values. That may read the whole db file, so it gives up once
    /// `is_wanted` returns false.
    fn sort(&mut self, _is_wanted: &dyn Fn() -> bool) -> Result<(), ValueError> {
        Ok(())
    }

    /// Sorts, and loads the values that are not in memory. Waits for the disk.
    fn load(&mut self) -> Result<(), ValueError>;

    /// The length of the message without the header.
    fn body_len(&self) -> usize;

    /// Writes the message without the header.
    fn write_body(&self, out: &mut BytesMut);

    /// The length of the message with a header like `base`.
    fn encoded_len(&self, base: &ResponseHeader) -> usize {
        message_field_len(self.header(base).encoded_len()) + self.body_len()
    }

    /// Writes the message. The header is `base` with the revision of the result.
    fn encode(&self, base: &ResponseHeader, out: &mut BytesMut) {
        out.reserve(self.encoded_len(base));
        let header = self.header(base);
        put_message_head(field::HEADER, header.encoded_len(), out);
        header.encode_raw(out);
        self.write_body(out);
    }

    /// The header of the message.
    fn header(&self, base: &ResponseHeader) -> ResponseHeader {
        ResponseHeader { revision: self.revision(), ..*base }
    }
}

/// The length of a response inside a txn response. Its header has only a revision.
fn nested_len(response: &impl Response) -> usize {
    message_field_len(int_field_len(response.revision())) + response.body_len()
}

fn write_nested(number: u8, response: &impl Response, out: &mut BytesMut) {
    put_message_head(number, nested_len(response), out);
    put_message_head(field::HEADER, int_field_len(response.revision()), out);
    put_int_field(field::HEADER_REVISION, response.revision(), out);
    response.write_body(out);
}

pub(super) fn kvs_len(kvs: &[Version], form: RecordForm) -> usize {
    kvs.iter().map(|version| version.field_len(form)).sum()
}

pub(super) fn write_kvs(number: u8, kvs: &[Version], form: RecordForm, out: &mut BytesMut) {
    kvs.iter().for_each(|version| version.write_field(number, form, out));
}

impl RangeResult {
    /// The length of the message with a header like `base`, and the length of its longest key-value. One function
    /// returns both, because the records are spread over memory. With hundreds of thousands of records, each pass takes
    /// as long as writing some of them.
    pub fn encoded_lens(&self, base: &ResponseHeader) -> (usize, usize) {
        let lens = self.kvs.iter().map(|version| version.field_len(self.form));
        let (kvs, longest) = lens.fold((0, 0), |(all, longest), len| (all + len, len.max(longest)));
        (message_field_len(self.header(base).encoded_len()) + kvs + self.counts_len(), longest)
    }

    fn counts_len(&self) -> usize {
        int_field_len(self.more.into()) + int_field_len(self.count)
    }
}

impl Response for RangeResult {
    fn revision(&self) -> i64 {
        self.revision
    }

    fn is_cold(&self) -> bool {
        self.cold.is_some()
    }

    fn is_unsorted(&self) -> bool {
        self.unsorted.is_some()
    }

    fn sort(&mut self, is_wanted: &dyn Fn() -> bool) -> Result<(), ValueError> {
        let Some(order) = self.unsorted.take() else { return Ok(()) };
        let Some(cold) = self.cold.take() else { return Ok(()) };
        self.kvs = order.apply(std::mem::take(&mut self.kvs), &cold, is_wanted)?;
        if self.form != RecordForm::Full {
            // The values were needed only for the order.
            let with_value = self.kvs.iter_mut().filter(|version| version.value_len() >= COLD_LEN_MIN);
            with_value.for_each(|version| *version = version.without_value());
        }
        Ok(())
    }

    fn load(&mut self) -> Result<(), ValueError> {
        self.sort(&|| true)?;
        self.cold.take().map_or(Ok(()), |cold| cold.load(&mut self.kvs))
    }

    fn body_len(&self) -> usize {
        kvs_len(&self.kvs, self.form) + self.counts_len()
    }

    fn write_body(&self, out: &mut BytesMut) {
        write_kvs(RANGE_KVS, &self.kvs, self.form, out);
        put_int_field(field::RANGE_MORE, self.more.into(), out);
        put_int_field(field::RANGE_COUNT, self.count, out);
    }
}

impl Response for PutResult {
    fn revision(&self) -> i64 {
        self.revision
    }

    fn is_cold(&self) -> bool {
        self.cold.is_some()
    }

    fn load(&mut self) -> Result<(), ValueError> {
        self.cold.take().map_or(Ok(()), |cold| cold.load(&mut self.prev))
    }

    fn body_len(&self) -> usize {
        kvs_len(self.prev.as_slice(), RecordForm::Full)
    }

    fn write_body(&self, out: &mut BytesMut) {
        write_kvs(field::PUT_PREV_KV, self.prev.as_slice(), RecordForm::Full, out);
    }
}

impl Response for DeleteRangeResult {
    fn revision(&self) -> i64 {
        self.revision
    }

    fn is_cold(&self) -> bool {
        self.cold.is_some()
    }

    fn load(&mut self) -> Result<(), ValueError> {
        self.cold.take().map_or(Ok(()), |cold| cold.load(&mut self.prev))
    }

    fn body_len(&self) -> usize {
        int_field_len(self.deleted) + kvs_len(&self.prev, RecordForm::Full)
    }

    fn write_body(&self, out: &mut BytesMut) {
        put_int_field(field::DELETE_DELETED, self.deleted, out);
        write_kvs(field::DELETE_PREV_KVS, &self.prev, RecordForm::Full, out);
    }
}

impl Response for TxnResult {
    fn revision(&self) -> i64 {
        self.revision
    }

    fn is_cold(&self) -> bool {
        self.responses.iter().any(|op| match op {
            OpResult::Range(range) => range.is_cold(),
            OpResult::Put(put) => put.is_cold(),
            OpResult::DeleteRange(delete) => delete.is_cold(),
            OpResult::Txn(txn) => txn.is_cold(),
            OpResult::Nothing => false,
        })
    }

    fn is_unsorted(&self) -> bool {
        self.responses.iter().any(|op| match op {
            OpResult::Range(range) => range.is_unsorted(),
            OpResult::Txn(txn) => txn.is_unsorted(),
            OpResult::Put(_) | OpResult::DeleteRange(_) | OpResult::Nothing => false,
        })
    }

    fn sort(&mut self, is_wanted: &dyn Fn() -> bool) -> Result<(), ValueError> {
        self.responses.iter_mut().try_for_each(|op| match op {
            OpResult::Range(range) => range.sort(is_wanted),
            OpResult::Txn(txn) => txn.sort(is_wanted),
            OpResult::Put(_) | OpResult::DeleteRange(_) | OpResult::Nothing => Ok(()),
        })
    }

    fn load(&mut self) -> Result<(), ValueError> {
        self.responses.iter_mut().try_for_each(|op| match op {
            OpResult::Range(range) => range.load(),
            OpResult::Put(put) => put.load(),
            OpResult::DeleteRange(delete) => delete.load(),
            OpResult::Txn(txn) => txn.load(),
            OpResult::Nothing => Ok(()),
        })
    }

    fn body_len(&self) -> usize {
        let ops: usize = self.responses.iter().map(|op| message_field_len(op.len())).sum();
        int_field_len(self.succeeded.into()) + ops
    }

    fn write_body(&self, out: &mut BytesMut) {
        put_int_field(field::TXN_SUCCEEDED, self.succeeded.into(), out);
        for op in &self.responses {
            put_message_head(field::TXN_RESPONSES, op.len(), out);
            op.write(out);
        }
    }
}

impl OpResult {
    /// The length of the `ResponseOp`.
    fn len(&self) -> usize {
        match self {
            OpResult::Range(range) => message_field_len(nested_len(range)),
            OpResult::Put(put) => message_field_len(nested_len(put)),
            OpResult::DeleteRange(delete) => message_field_len(nested_len(delete)),
            OpResult::Txn(txn) => message_field_len(nested_len(txn)),
            OpResult::Nothing => 0,
        }
    }

    fn write(&self, out: &mut BytesMut) {
        match self {
            OpResult::Range(range) => write_nested(field::OP_RANGE, range, out),
            OpResult::Put(put) => write_nested(field::OP_PUT, put, out),
            OpResult::DeleteRange(delete) => write_nested(field::OP_DELETE_RANGE, delete, out),
            OpResult::Txn(txn) => write_nested(field::OP_TXN, txn, out),
            OpResult::Nothing => {}
        }
    }
}
