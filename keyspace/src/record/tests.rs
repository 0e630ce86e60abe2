use forebay_proto::mvccpb::KeyValue;
use prost::Message as _;

use super::*;

fn samples() -> Vec<Version> {
    let mut scratch = Vec::new();
    let mut samples = Vec::new();
    for (key, value_len, lease) in [(1, 0, 0), (16, 1, 7), (127, 127, -1), (128, 128, i64::MAX), (300, 70_000, 0)] {
        let revision = Revision { main: 5 + lease.unsigned_abs() as i64 % 1000, sub: value_len };
        let (key, value) = (vec![b'k'; key], vec![b'v'; value_len as usize]);
        let put = Put { revision, create_revision: 3, version: 2, lease, key: &key, value: &value };
        samples.push(Version::put(put, &mut scratch));
        samples.push(Version::tombstone(revision, &key, &mut scratch));
    }
    samples
}

fn expected(version: &Version) -> KeyValue {
    KeyValue {
        key: version.key().to_vec().into(),
        create_revision: version.create_revision(),
        mod_revision: if version.is_tombstone() { 0 } else { version.mod_revision() },
        version: version.version(),
        value: version.value().to_vec().into(),
        lease: version.lease(),
    }
}

#[test]
fn a_record_is_the_key_value_as_prost_encodes_it() {
    for version in samples() {
        assert_eq!(version.record(), expected(&version).encode_to_vec(), "{:?}", version.revision());
    }
}

#[test]
fn every_form_has_the_predicted_length_and_equals_prost() {
    for version in samples() {
        let full = expected(&version);
        let without_value = KeyValue { value: Default::default(), ..full.clone() };
        let key_only = KeyValue { lease: 0, ..without_value.clone() };
        for (form, want) in [
            (RecordForm::Full, full.clone()),
            (RecordForm::WithoutValue, without_value),
            (RecordForm::KeyOnly, key_only),
        ] {
            let mut got = Vec::new();
            version.write(form, &mut got);
            assert_eq!(got, want.encode_to_vec(), "{form:?}");
            assert_eq!(got.len(), version.len(form));
            let mut field = Vec::new();
            version.write_field(2, form, &mut field);
            assert_eq!(field.len(), version.field_len(form));
            assert_eq!(&field[field.len() - got.len()..], got);
        }
        let mut event = Vec::new();
        version.write_event_kv(&mut event);
        assert_eq!(event, KeyValue { mod_revision: version.mod_revision(), ..full }.encode_to_vec());
        assert_eq!(event.len(), version.event_kv_len());
    }
}

#[test]
fn a_record_restores_to_itself() {
    for version in samples() {
        let again = Version::restore(version.revision(), version.is_tombstone(), version.record()).unwrap();
        assert_eq!(expected(&again), expected(&version));
        assert_eq!(again.revision(), version.revision());
    }
}

#[test]
fn broken_records_are_refused() {
    let at = Revision { main: 9, sub: 0 };
    let put = Put { revision: at, create_revision: 3, version: 2, lease: 4, key: b"key", value: b"value" };
    let good = Version::put(put, &mut Vec::new());
    for cut in 1..good.record().len() {
        let record = &good.record()[..cut];
        let restored = Version::restore(at, false, record);
        // A record cut between two fields is still a valid KeyValue with fewer fields.
        let whole = KeyValue::decode(record).is_ok_and(|kv| kv.version == 2);
        assert_eq!(restored.is_ok(), whole, "{cut}");
    }
    let refused = |tombstone, bytes: &[u8]| Version::restore(at, tombstone, bytes).unwrap_err();
    assert_eq!(refused(false, b""), RecordError::NoKey(at));
    assert_eq!(refused(true, good.record()), RecordError::Contradicts(at, 9, 2, 3));
    assert_eq!(refused(false, b"\x0a\x01k"), RecordError::Contradicts(at, 0, 0, 0));
    assert_eq!(refused(true, b"\x0a\x81\x00k"), RecordError::Malformed(at), "a varint longer than it need be");
    assert_eq!(refused(true, b"\x2a\x01v\x0a\x01k"), RecordError::Malformed(at), "descending fields");
    let elsewhere = Version::restore(Revision { main: 8, sub: 0 }, false, good.record()).unwrap_err();
    assert_eq!(elsewhere, RecordError::Contradicts(Revision { main: 8, sub: 0 }, 9, 2, 3));
}

#[test]
fn a_revision_is_encoded_big_endian() {
    let revision = Revision { main: 0x0102, sub: 3 };
    let mut bytes = revision.to_bytes().to_vec();
    assert_eq!(bytes, b"\0\0\0\0\0\0\x01\x02_\0\0\0\0\0\0\0\x03");
    assert_eq!(Revision::from_bytes(&bytes), Some((revision, false)));
    bytes.push(b't');
    assert_eq!(Revision::from_bytes(&bytes), Some((revision, true)));
    bytes[17] = b'x';
    assert_eq!(Revision::from_bytes(&bytes), None);
    assert_eq!(Revision::from_bytes(b"scheduled"), None);
}
