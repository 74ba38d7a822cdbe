//! Owned names for requests.

use crate::format::item::{NAME_BYTES_MAX, Name, NameError, XattrName};
use heapless::Vec;

/// The name of a directory entry. See [`Name`].
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NameBuf(Vec<u8, NAME_BYTES_MAX, u8>);

impl NameBuf {
    /// Validates and copies a name.
    pub fn parse(bytes: &[u8]) -> Result<NameBuf, NameError> {
        Name::parse(bytes).map(NameBuf::from)
    }

    /// Its bytes.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.0
    }

    /// The name in its borrowed form.
    #[must_use]
    pub fn name(&self) -> Name<'_> {
        Name::parse(&self.0).expect("the name was validated")
    }
}

impl From<Name<'_>> for NameBuf {
    fn from(name: Name<'_>) -> NameBuf {
        NameBuf(Vec::from_slice(name.bytes()).expect("a name has at most NAME_BYTES_MAX bytes"))
    }
}

/// The name of an extended attribute. See [`XattrName`].
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct XattrNameBuf(Vec<u8, NAME_BYTES_MAX, u8>);

impl XattrNameBuf {
    /// Validates and copies a name.
    pub fn parse(bytes: &[u8]) -> Result<XattrNameBuf, NameError> {
        XattrName::parse(bytes).map(XattrNameBuf::from)
    }

    /// Its bytes.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.0
    }

    /// The name in its borrowed form.
    #[must_use]
    pub fn name(&self) -> XattrName<'_> {
        XattrName::parse(&self.0).expect("the name was validated")
    }
}

impl From<XattrName<'_>> for XattrNameBuf {
    fn from(name: XattrName<'_>) -> XattrNameBuf {
        XattrNameBuf(
            Vec::from_slice(name.bytes()).expect("a name has at most NAME_BYTES_MAX bytes"),
        )
    }
}
