//! The `messages!` macro, which declares each message kind completely in one entry.
//!
//! ```text
//! /// Description of the request.
//! Name = number, properties, (what: Request) -> (what: Answer);
//! ```
//!
//! A request or reply without a payload is `()`. Otherwise the parentheses contain a descriptive
//! name and a [`Content`](super::content::Content) type.

/// One end of a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Party {
    /// A mount, or an admin program such as `status`.
    Client,
    /// The leader.
    Server,
}

/// The limit on outstanding requests of a kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Window {
    /// At most one of this kind.
    One,
    /// The limit negotiated in the greeting, shared by all kinds with this window.
    Shared,
}

/// The session properties and the preconditions of a request kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Properties {
    pub(super) window: Window,
    pub(super) is_term_scoped: bool,
    pub(super) is_for_admin: bool,
    pub(super) is_last: bool,
    pub(super) needs_mounted: bool,
    pub(super) volume_features: u64,
}

/// One outstanding request at a time.
pub(super) const ONE: Properties = Properties {
    window: Window::One,
    is_term_scoped: false,
    is_for_admin: false,
    is_last: false,
    needs_mounted: false,
    volume_features: 0,
};

/// Several outstanding requests at a time.
pub(super) const SHARED: Properties = Properties { window: Window::Shared, ..ONE };

impl Properties {
    /// The request is valid only within the term of the leader that sends or receives it.
    pub(super) const fn term_scoped(self) -> Properties {
        Properties { is_term_scoped: true, ..self }
    }

    /// The request is also allowed on admin connections.
    pub(super) const fn for_admin(self) -> Properties {
        Properties { is_for_admin: true, ..self }
    }

    /// The leader refuses the request unless its sender is mounted.
    pub(super) const fn mounted(self) -> Properties {
        Properties { needs_mounted: true, ..self }
    }

    /// The leader refuses the request unless the volume has one of these features.
    pub(super) const fn on_volume(self, volume_features: u64) -> Properties {
        Properties { volume_features, ..self }
    }

    /// The request is the last of its session.
    pub(super) const fn and_last(self) -> Properties {
        Properties { is_last: true, ..self }
    }
}

/// Generates [`Kind`](super::Kind) and each party's request and reply enums from a table.
macro_rules! messages {
    ($(
        $(#[$requests_meta:meta])* $Requests:ident,
        $(#[$answers_meta:meta])* $Answers:ident, sent by $sender:ident {
            $(
                $(#[$meta:meta])*
                $name:ident = $number:literal, $properties:expr,
                ($($request_name:ident: $request:ty)?) -> ($($answer_name:ident: $answer:ty)?);
            )*
        }
    )*) => {
        /// The kind of a request. The discriminant is the wire value: 1 to 127 for client requests,
        /// 129 to 255 for server requests.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        #[repr(u16)]
        pub enum Kind {
            $($( $(#[$meta])* $name = $number, )*)*
        }

        impl Kind {
            /// All kinds.
            pub const ALL: [Kind; [$($( Kind::$name ),*),*].len()] = [$($( Kind::$name ),*),*];

            /// The party that sends requests of this kind.
            #[must_use]
            pub const fn sender(self) -> Party {
                match self { $($( Kind::$name => Party::$sender, )*)* }
            }

            const fn properties(self) -> Properties {
                match self { $($( Kind::$name => $properties, )*)* }
            }

            /// The size bounds of a request's payload.
            #[must_use]
            pub const fn request_bytes(self) -> Bytes {
                match self.sender() { $( Party::$sender => $Requests::bytes(self), )* }
            }

            /// The size bounds of a reply's payload.
            #[must_use]
            pub const fn answer_bytes(self) -> Bytes {
                match self.sender() { $( Party::$sender => $Answers::bytes(self), )* }
            }

            /// The structures in requests of this kind, and in their replies.
            #[must_use]
            pub const fn records(self) -> [&'static [Structure]; 2] {
                match self.sender() {
                    $( Party::$sender => [$Requests::records(self), $Answers::records(self)], )*
                }
            }
        }

        $(
            messages! { @payloads
                $(#[$requests_meta])* $Requests {
                    $( $(#[$meta])* $name ($($request_name: $request)?) )*
                }
            }
            messages! { @payloads
                $(#[$answers_meta])* $Answers {
                    $(
                        #[doc = concat!("Answers [`Kind::", stringify!($name), "`].")]
                        $name ($($answer_name: $answer)?)
                    )*
                }
            }
        )*
    };

    (@payloads $(#[$payloads_meta:meta])* $Payloads:ident {
        $( $(#[$meta:meta])* $name:ident ($($what:ident: $content:ty)?) )*
    }) => {
        $(#[$payloads_meta])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum $Payloads<'p> {
            $( $(#[$meta])* $name $(($content))?, )*
        }

        // `(T)` is just `T`, and empty parentheses are the unit type, so one pattern covers both.
        #[allow(unused_parens)]
        impl<'p> $Payloads<'p> {
            const fn bytes(kind: Kind) -> Bytes {
                match kind {
                    $( Kind::$name => <($($content)?) as Content<'p>>::BYTES, )*
                    _ => Bytes::NONE,
                }
            }

            const fn records(kind: Kind) -> &'static [Structure] {
                match kind {
                    $( Kind::$name => <($($content)?) as Content<'p>>::RECORDS, )*
                    _ => &[],
                }
            }
        }

        #[allow(unused_parens)]
        impl<'p> Payload<'p> for $Payloads<'p> {
            fn kind(&self) -> Kind {
                match self { $( $Payloads::$name { .. } => Kind::$name, )* }
            }

            fn parse(kind: Kind, payload: &'p [u8]) -> Result<Self, Malformed> {
                match kind {
                    $( Kind::$name => {
                        let ($($what)?) = <($($content)?) as Content<'p>>::parse(payload)?;
                        Ok($Payloads::$name $(($what))?)
                    } )*
                    _ => Err(Malformed::Kind),
                }
            }

            fn emit(&self, to: &mut Emitter<'_>) {
                match self {
                    $( $Payloads::$name $(($what))? => { $( Content::emit($what, to); )? } )*
                }
            }
        }
    };
}

pub(super) use messages;
