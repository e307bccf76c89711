//! What lets the types gain fields and states without breaking a program or an earlier client.

use serde::{Deserialize, Deserializer};

/// Builds a request or response with the syntax of a struct literal. Omitted fields have their default values.
///
/// The structs of this crate are `#[non_exhaustive]`, so Rust allows no literal of them in another crate.
///
/// ```
/// use knot_api::build;
/// use knot_api::groups::GroupRequest;
///
/// let name = Some("web".to_owned());
/// let request = build!(GroupRequest { name, max_spaces: Some(5) });
/// assert_eq!((request.max_spaces, request.compute_units), (Some(5), None));
/// ```
#[macro_export]
macro_rules! build {
    ($type:path { $($field:ident $(: $value:expr)?),+ $(,)? }) => {{
        let mut built = <$type as ::core::default::Default>::default();
        $(built.$field = $crate::build!(@value $field $(: $value)?);)+
        built
    }};
    (@value $field:ident) => { $field };
    (@value $field:ident: $value:expr) => { $value };
}

/// Declares an enum that is a string in JSON and in the OpenAPI document. A text that no variant has becomes `Other`.
macro_rules! open_enum {
    ($(#[$doc:meta])* pub enum $name:ident { $($(#[$variant_doc:meta])* $variant:ident = $text:literal,)+ }) => {
        $(#[$doc])*
        #[derive(Clone, Debug, PartialEq, Eq)]
        #[non_exhaustive]
        pub enum $name {
            $($(#[$variant_doc])* $variant,)+
            /// A value of a later release. The default is an empty text.
            Other(String),
        }

        impl $name {
            /// The value in JSON.
            #[must_use]
            pub fn as_str(&self) -> &str {
                match self {
                    $(Self::$variant => $text,)+
                    Self::Other(text) => text,
                }
            }
        }

        impl From<&str> for $name {
            fn from(text: &str) -> Self {
                match text {
                    $($text => Self::$variant,)+
                    _ => Self::Other(text.to_owned()),
                }
            }
        }

        impl Default for $name {
            fn default() -> Self {
                Self::Other(String::new())
            }
        }

        impl std::fmt::Display for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.pad(self.as_str())
            }
        }

        impl serde::Serialize for $name {
            fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_str(self.as_str())
            }
        }

        impl<'de> serde::Deserialize<'de> for $name {
            fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                <String as serde::Deserialize>::deserialize(deserializer).map(|text| text.as_str().into())
            }
        }

        impl schemars::JsonSchema for $name {
            fn inline_schema() -> bool {
                true
            }

            fn schema_name() -> std::borrow::Cow<'static, str> {
                stringify!($name).into()
            }

            fn json_schema(generator: &mut schemars::SchemaGenerator) -> schemars::Schema {
                generator.subschema_for::<String>()
            }
        }
    };
}
pub(crate) use open_enum;

/// Tells a null field, `Some(None)`, from an absent field, which keeps its default `None`.
pub(crate) fn present<'de, T: Deserialize<'de>, D: Deserializer<'de>>(field: D) -> Result<Option<T>, D::Error> {
    T::deserialize(field).map(Some)
}
