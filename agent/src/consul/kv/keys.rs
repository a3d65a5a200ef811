//! Converts the requests and responses of `/v1/kv` and `/v1/txn`. Pure.

use mesh_core::kv::{KvEntry, KvOp, KvQuery, KvReply, KvValue, KvVerb};
use mesh_core::policy::KvPrefix;
use serde::Serialize;
use serde_json::{Map, Value, json};

use crate::consul::definition::check_namespace;
use crate::consul::fields::JsonFields;
use crate::consul::request::{ConsulError, Params, invalid, too_large};

const TXN_OPS_MAX: usize = KvOp::PER_TXN_MAX;

/// A GET of `/v1/kv`.
pub(super) struct KeyRead {
    pub(super) query: KvQuery,
    pub(super) is_raw: bool,
}

impl KeyRead {
    pub(super) fn new(key: &str, params: &Params) -> Result<Self, ConsulError> {
        let query = if params.has("keys") {
            let separator = params.get("separator").or(params.get("seperator")).unwrap_or_default();
            KvQuery::keys(checked(key)?.to_owned(), separator.to_owned())
        } else if params.has("recurse") {
            KvQuery::Tree(checked(key)?.to_owned())
        } else {
            KvQuery::Key(required(key)?.to_owned())
        };
        Ok(Self { is_raw: params.has("raw") && matches!(query, KvQuery::Key(_)), query })
    }

    /// Returns the response body, or `None` if nothing was found.
    pub(super) fn render(&self, reply: &KvReply) -> Option<serde_json::Result<Vec<u8>>> {
        if let KvQuery::Keys { prefix, .. } = &self.query {
            return (prefix.is_empty() || !reply.keys.is_empty())
                .then(|| serde_json::to_vec(&reply.keys));
        }
        let (_, first) = reply.entries.first()?;
        Some(match self.is_raw {
            true => Ok(first.value.as_bytes().to_vec()),
            false => serde_json::to_vec(&Vec::from_iter(reply.entries.iter().map(KvPair::new))),
        })
    }
}

/// Returns the operation of a PUT.
pub(super) fn put(key: &str, params: &Params, body: &[u8]) -> Result<KvOp, ConsulError> {
    let verbs = [("cas", KvVerb::Cas), ("acquire", KvVerb::Lock), ("release", KvVerb::Unlock)];
    let mut op = KvOp::new(only_verb(params, &verbs)?.unwrap_or(KvVerb::Set), required(key)?);
    (op.flags, op.index) =
        (params.number("flags")?.unwrap_or(0), params.number("cas")?.unwrap_or(0));
    op.session = params.get("acquire").or(params.get("release")).map(str::to_owned);
    op.value = body.into();
    Ok(op)
}

/// Returns the operation of a DELETE.
pub(super) fn delete(key: &str, params: &Params) -> Result<KvOp, ConsulError> {
    let verbs = [("recurse", KvVerb::DeleteTree), ("cas", KvVerb::DeleteCas)];
    let verb = only_verb(params, &verbs)?.unwrap_or(KvVerb::Delete);
    let mut op = KvOp::new(verb, if verb == KvVerb::DeleteTree { key } else { required(key)? });
    op.index = params.number("cas")?.unwrap_or(0);
    Ok(op)
}

/// Decodes the body of `/v1/txn`.
pub(super) fn txn(body: &[u8]) -> Result<Vec<KvOp>, ConsulError> {
    let objects: Vec<Map<String, Value>> = serde_json::from_slice(body)
        .or_else(|error| invalid(format!("Failed to parse body: {error}")))?;
    if objects.len() > TXN_OPS_MAX {
        return Err(ConsulError::TooLarge(format!(
            "Transaction contains too many operations ({} > {TXN_OPS_MAX})",
            objects.len()
        )));
    }
    let read = |(index, object): (usize, _)| {
        let mut outer = JsonFields::new(object);
        let mut fields = outer.child("KV")?;
        if !outer.is_empty() {
            return Err(ConsulError::Unsupported("A transaction on nodes, services or checks"));
        }
        let verb = fields.take::<Value>("Verb")?.unwrap_or_else(|| "".into());
        let verb = serde_json::from_value(verb.clone()).map_err(|_| {
            let error = json!({ "OpIndex": index, "What": format!("unknown KV verb {verb}") });
            ConsulError::Conflict(json!({ "Results": null, "Errors": [error] }).to_string())
        })?;
        check_namespace(&mut fields)?;
        let mut op = KvOp::new(verb, &fields.take::<String>("Key")?.unwrap_or_default());
        (op.value, op.session) =
            (fields.take("Value")?.unwrap_or_default(), fields.take("Session")?);
        (op.flags, op.index) =
            (fields.take("Flags")?.unwrap_or(0), fields.take("Index")?.unwrap_or(0));
        fields.finish(&[]).map(|()| op)
    };
    let ops: Vec<KvOp> = objects.into_iter().enumerate().map(read).collect::<Result<_, _>>()?;
    if ops.iter().map(|op| op.value.as_bytes().len()).sum::<usize>() > KvValue::BYTES_MAX {
        return Err(too_large(body.len(), KvValue::BYTES_MAX));
    }
    Ok(ops)
}

pub(super) fn txn_result(reply: &KvReply) -> serde_json::Result<Vec<u8>> {
    #[derive(Serialize)]
    struct OpResult<'a> {
        #[serde(rename = "KV")]
        pair: KvPair<'a>,
    }
    #[derive(Serialize)]
    #[serde(rename_all = "PascalCase")]
    struct TxnResult<'a> {
        results: Option<Vec<OpResult<'a>>>,
        errors: Option<Vec<Value>>,
    }
    let results = reply.entries.iter().map(|entry| OpResult { pair: KvPair::new(entry) });
    let errors =
        reply.errors.iter().map(|error| json!({ "OpIndex": error.op, "What": error.message }));
    let has_failed = !reply.errors.is_empty();
    serde_json::to_vec(&TxnResult {
        results: (!has_failed).then(|| results.collect()),
        errors: has_failed.then(|| errors.collect()),
    })
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct KvPair<'a> {
    lock_index: u64,
    key: &'a str,
    flags: u64,
    value: Option<&'a KvValue>,
    #[serde(skip_serializing_if = "Option::is_none")]
    session: Option<&'a str>,
    create_index: u64,
    modify_index: u64,
}

impl<'a> KvPair<'a> {
    fn new((key, entry): &'a (String, KvEntry)) -> Self {
        Self {
            lock_index: entry.lock_index,
            key,
            flags: entry.flags,
            value: Some(&entry.value).filter(|value| !value.as_bytes().is_empty()),
            session: entry.session.as_deref(),
            create_index: entry.create_index,
            modify_index: entry.modify_index,
        }
    }
}

fn only_verb(
    params: &Params, verbs: &[(&'static str, KvVerb)],
) -> Result<Option<KvVerb>, ConsulError> {
    match Vec::from_iter(verbs.iter().filter(|(name, _)| params.has(name)))[..] {
        [] => Ok(None),
        [(_, verb)] => Ok(Some(*verb)),
        _ => invalid(format!("Conflicting flags: {}", params.sorted())),
    }
}

fn required(key: &str) -> Result<&str, ConsulError> {
    if key.is_empty() { invalid("Missing key name") } else { checked(key) }
}

fn checked(key: &str) -> Result<&str, ConsulError> {
    let max = KvPrefix::KEY_BYTES_MAX;
    if key.len() > max {
        invalid(format!("Invalid key, expected at most {max} bytes"))
    } else {
        Ok(key)
    }
}
