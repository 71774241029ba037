//! The macros that declare messages. Each one defines a type, and derives its codec and its test values.
//!
//! Fields are encoded in the order of their declaration, and borrow with the lifetime `'a`. A field is
//! written as in Rust, with two optional additions:
//!
//! ```text
//! payload: &'a [u8] as Max<ENTRY_BYTES_MAX> = "entry.payload",
//!                   ^ its format (field.rs)  ^ its name in errors, if that differs
//! ```
//!
//! A type whose layout depends on its values implements [`Field`](crate::field::Field) by hand instead.

/// Implements `Field` for tuple structs that are encoded like their only field.
macro_rules! newtypes {
    ($($name:ident $(<$lifetime:lifetime>)? $(as $format:ty)?),*) => {$(
        impl<'a> $crate::field::Field<'a> for $name $(<$lifetime>)? {
            #[inline]
            fn put(&self, out: &mut Vec<u8>) {
                <_ as $crate::field::Field<'a $(, $format)?>>::put(&self.0, out);
            }
            #[inline]
            fn read(
                reader: &mut $crate::cursor::Reader<'a>,
                field: &'static str,
            ) -> $crate::DecodeResult<Self> {
                <_ as $crate::field::Field<'a $(, $format)?>>::read(reader, field).map($name)
            }
            fn arbitrary(rng: &mut $crate::rng::Rng) -> Self {
                $name(<_ as $crate::field::Field<'a $(, $format)?>>::arbitrary(rng))
            }
        }
    )*};
}

/// Calls a method of `Field` for one declared field.
macro_rules! field {
    (put $value:expr, $out:ident $(as $format:ty)?) => {
        <_ as $crate::field::Field<'a $(, $format)?>>::put($value, $out)
    };
    (read $reader:ident, $field:ident $(as $format:ty)? $(= $label:literal)?) => {
        <_ as $crate::field::Field<'a $(, $format)?>>::read($reader, [$($label,)? stringify!($field)][0])?
    };
    (arbitrary $rng:ident, $field:ident $(as $format:ty)?) => {
        <_ as $crate::field::Field<'a $(, $format)?>>::arbitrary($rng)
    };
}

/// Declares structs, and implements `Field` for them.
macro_rules! structs {
    ($(
        $(#[$meta:meta])*
        pub struct $name:ident $(<$lifetime:lifetime>)? $(<$param:ident>)? {
            $($(#[$doc:meta])* pub $field:ident: $type:ty $(as $format:ty)? $(= $label:literal)?,)*
        }
    )*) => {$(
        $(#[$meta])*
        pub struct $name $(<$lifetime>)? $(<$param>)? {
            $($(#[$doc])* pub $field: $type,)*
        }

        impl<'a $(, $param: $crate::field::Field<'a>)?> $crate::field::Field<'a>
            for $name $(<$lifetime>)? $(<$param>)?
        {
            #[inline]
            fn put(&self, out: &mut Vec<u8>) {
                $(field!(put &self.$field, out $(as $format)?);)*
            }
            #[inline]
            fn read(reader: &mut $crate::cursor::Reader<'a>, _: &'static str) -> $crate::DecodeResult<Self> {
                Ok($name { $($field: field!(read reader, $field $(as $format)? $(= $label)?),)* })
            }
            fn arbitrary(rng: &mut $crate::rng::Rng) -> Self {
                $name { $($field: field!(arbitrary rng, $field $(as $format)?),)* }
            }
        }
    )*};
}

/// Declares an enum without fields that is encoded as one byte. The text after `as` names that byte in
/// errors.
macro_rules! byte_enum {
    (
        $(#[$meta:meta])*
        pub enum $name:ident as $tag:literal {
            $($(#[$doc:meta])* $variant:ident = $code:literal,)*
        }
    ) => {
        $(#[$meta])*
        #[repr(u8)]
        pub enum $name {
            $($(#[$doc])* $variant = $code,)*
        }

        impl $name {
            /// All variants, in code order.
            pub const ALL: [$name; [$($code),*].len()] = [$($name::$variant),*];
        }

        impl $crate::field::Field<'_> for $name {
            #[inline]
            fn put(&self, out: &mut Vec<u8>) {
                out.push(*self as u8);
            }
            #[inline]
            fn read(reader: &mut $crate::cursor::Reader<'_>, _: &'static str) -> $crate::DecodeResult<Self> {
                match reader.u8($tag)? {
                    $($code => Ok($name::$variant),)*
                    _ => Err($crate::DecodeError::Invalid($tag)),
                }
            }
            fn arbitrary(rng: &mut $crate::rng::Rng) -> Self {
                $crate::field::pick(rng, &$name::ALL)
            }
        }
    };
}

/// Declares an enum whose variants have codes, and implements `Variants` for it.
///
/// ```text
/// pub enum Shape<'a>: u16 as "kind" in kind {    // The codes' type, name in errors, and module.
///     Dot = 1 DOT,                               // A code, and its constant if there is such a module.
///     Circle { radius: u32, } = 2 CIRCLE,
///     Label(text: &'a str) = 3 LABEL,            // A tuple field has a name, for errors.
/// }
/// nests {
///     Polygon(Polygon<'a>),                      // Another enum, whose codes are in the same space.
/// }
/// ```
macro_rules! variants {
    (
        $(#[$meta:meta])*
        pub enum $name:ident $(<$lifetime:lifetime>)? $(<$param:ident>)?: $repr:ty as $tag:literal
        $(in $module:ident)? {$(
            $(#[$doc:meta])*
            $variant:ident
            $({ $($(#[$field_doc:meta])* $field:ident: $type:ty $(as $format:ty)? $(= $label:literal)?,)* })?
            $(( $($item:ident: $item_type:ty $(as $item_format:ty)?),* ))?
            = $code:tt $($constant:ident)?,
        )*}
        $(nests { $($(#[$nested_doc:meta])* $nested:ident($nested_type:ty),)* })?
    ) => {
        $(#[$meta])*
        pub enum $name $(<$lifetime>)? $(<$param>)? {
            $($(#[$doc])* $variant $({ $($(#[$field_doc])* $field: $type,)* })? $(( $($item_type),* ))?,)*
            $($($(#[$nested_doc])* $nested($nested_type),)*)?
        }

        constants!($(in $module)?: $($($constant = $code,)?)*);

        #[allow(
            unused_parens,
            unused_variables,
            reason = "a code can be a path, and a variant can lack fields"
        )]
        impl<'a $(, $param: $crate::field::Field<'a>)?> $crate::field::Variants<'a>
            for $name $(<$lifetime>)? $(<$param>)?
        {
            type Code = $repr;
            const TAG: &'static str = $tag;

            #[inline]
            fn code(&self) -> $repr {
                match self {
                    $(Self::$variant { .. } => $code,)*
                    $($(Self::$nested(nested) => $crate::field::Variants::code(nested),)*)?
                }
            }

            #[inline]
            #[allow(unreachable_patterns, reason = "every code can be in use")]
            fn name_of(code: $repr) -> Option<&'static str> {
                match code {
                    $($code => Some([$(stringify!($constant),)? stringify!($variant)][0]),)*
                    _ => None
                        $($(.or_else(|| <$nested_type as $crate::field::Variants<'a>>::name_of(code)))*)?,
                }
            }

            #[inline]
            fn put_fields(&self, out: &mut Vec<u8>) {
                match self {
                    $(Self::$variant $({ $($field),* })? $(( $($item),* ))? => {
                        $($(field!(put $field, out $(as $format)?);)*)?
                        $($(field!(put $item, out $(as $item_format)?);)*)?
                    })*
                    $($(Self::$nested(nested) => $crate::field::Variants::put_fields(nested, out),)*)?
                }
            }

            #[inline]
            #[allow(unreachable_patterns, reason = "every code can be in use")]
            fn read_fields(
                code: $repr,
                reader: &mut $crate::cursor::Reader<'a>,
            ) -> $crate::DecodeResult<Self> {
                match code {
                    $($code => Ok(Self::$variant
                        $({ $($field: field!(read reader, $field $(as $format)? $(= $label)?),)* })?
                        $(( $(field!(read reader, $item $(as $item_format)?)),* ))?
                    ),)*
                    $($(_ if <$nested_type as $crate::field::Variants<'a>>::name_of(code).is_some() => {
                        $crate::field::Variants::read_fields(code, reader).map(Self::$nested)
                    })*)?
                    _ => Err($crate::DecodeError::Invalid($tag)),
                }
            }

            #[inline]
            fn arbitrary_variant(rng: &mut $crate::rng::Rng) -> Self {
                let generators: &[fn(&mut $crate::rng::Rng) -> Self] = &[
                    $(|rng| Self::$variant
                        $({ $($field: field!(arbitrary rng, $field $(as $format)?),)* })?
                        $(( $(field!(arbitrary rng, $item $(as $item_format)?)),* ))?,
                    )*
                    $($(|rng| Self::$nested($crate::field::Variants::arbitrary_variant(rng)),)*)?
                ];
                $crate::field::pick(rng, generators)(rng)
            }
        }
    };
}

/// Defines the module of constants for `variants!`, if it names one.
macro_rules! constants {
    (:) => {};
    (in $module:ident: $($constant:ident = $code:tt,)*) => {
        pub(crate) mod $module {
            $(
                #[doc = concat!("Kind ", stringify!($code), ".")]
                pub const $constant: u16 = $code;
            )*
        }
    };
}

/// Declares an enum of requests like `variants!`, and implements `Rules` for it. Each code is followed by:
///
/// 1. the request's `Class`, and
/// 2. the permission that it needs, both of which may depend on its fields;
/// 3. whether a proxy may relay it; and
/// 4. the variants of `Reply` that can answer it, besides a rejection.
macro_rules! requests {
    (
        $(#[$meta:meta])*
        pub enum $name:ident $(<$lifetime:lifetime>)? $(<$param:ident>)? in $module:ident {$(
            $(#[$doc:meta])*
            $variant:ident
            $({ $($(#[$field_doc:meta])* $field:ident: $type:ty $(as $format:ty)?,)* })?
            $(( $item:ident: $item_type:ty $(as $item_format:ty)? ))?
            = $code:literal $constant:ident, $class:expr, $need:expr, $relay:expr, [$($reply:ident),*];
        )*}
        $(nests { $($(#[$nested_doc:meta])* $nested:ident($nested_type:ty),)* })?
    ) => {
        variants! {
            $(#[$meta])*
            pub enum $name $(<$lifetime>)? $(<$param>)?: u16 as "kind" in $module {$(
                $(#[$doc])*
                $variant
                $({ $($(#[$field_doc])* $field: $type $(as $format)?,)* })?
                $(( $item: $item_type $(as $item_format)? ))?
                = $code $constant,
            )*}
            $(nests { $($(#[$nested_doc])* $nested($nested_type),)* })?
        }

        #[allow(unused_variables, reason = "most rules ignore the fields")]
        impl<'a $(, $param: Copy)?> $crate::request::Rules<'a> for $name $(<$lifetime>)? $(<$param>)? {
            #[inline]
            fn kind_of(code: u16) -> Option<$crate::request::Kind> {
                match code {
                    $($code => {
                        let replies = &[$($crate::reply::Layout::$reply),*];
                        Some($crate::request::Kind::new($code, $relay, replies))
                    })*
                    _ => None
                        $($(.or_else(|| <$nested_type as $crate::request::Rules<'a>>::kind_of(code)))*)?,
                }
            }

            #[inline]
            fn class(&self) -> $crate::Class {
                match *self {
                    $(Self::$variant $({ $($field),* })? $(( $item ))? => $class,)*
                    $($(Self::$nested(nested) => $crate::request::Rules::class(&nested),)*)?
                }
            }

            #[inline]
            fn need(&self) -> $crate::request::Need<'a> {
                match *self {
                    $(Self::$variant $({ $($field),* })? $(( $item ))? => $need,)*
                    $($(Self::$nested(nested) => $crate::request::Rules::need(&nested),)*)?
                }
            }
        }
    };
}
