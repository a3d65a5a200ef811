//! HTTP/1.1 formatting that carries no meaning but can be preserved: the reason phrase and the case
//! of header names.

/// How a message was written on an HTTP/1.1 connection. It is used only if the next hop is HTTP/1.1.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Style {
    /// The reason phrase of a response, if it is not the usual one for its status.
    pub reason: Option<Vec<u8>>,
    /// The field names as they were spelled, in order, each followed by a space. Empty unless the
    /// case of names is preserved.
    pub names: Vec<u8>,
}

impl Style {
    /// Returns a function that maps each lower-case header name of the message, in order, to its
    /// original spelling. It can only change case, whatever `names` contains.
    pub(crate) fn speller<'a>(&'a self) -> impl FnMut(&'a [u8]) -> &'a [u8] {
        let mut unused: Vec<&[u8]> = self.names.split(|byte| *byte == b' ').rev().collect();
        move |name| match unused.iter().rposition(|spelled| spelled.eq_ignore_ascii_case(name)) {
            Some(at) => unused.remove(at),
            None => name,
        }
    }
}
