//! The macros that expand the route table.

macro_rules! routes {
    (released { $($released:tt)* } added { $($added:tt)* }) => {
        released_routes! { $($released)* }
        all_routes! { $($released)* $($added)* }
    };
}

macro_rules! all_routes {
    ($(
        $id:ident $method:literal $path:literal $permission:ident $watch:literal
        $request:ident $(($($input:tt)+))?,
        $response:ident $(($($output:tt)+))? $(+ $companion:ident)?, $summary:literal;
    )*) => {
        /// Identifies a route.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        #[non_exhaustive]
        pub enum ApiRoute { $(#[doc = $summary] $id,)* }

        /// All routes.
        pub static API_ROUTES: &[ApiRouteSpec] = &[$(ApiRouteSpec {
            id: ApiRoute::$id,
            method: $method,
            path: $path,
            permission: Permission::$permission,
            watch: $watch,
            request: body!($request $($($input)+)?),
            response: body!($response $($($output)+)?),
            companion: body!(@companion $($companion)?),
            summary: $summary,
        },)*];

        /// A type for each route, which selects the types of its bodies through [`JsonRoute`].
        pub mod route {$(
            #[doc = $summary]
            #[derive(Debug)]
            #[non_exhaustive]
            pub struct $id;
        )*}

        $(json_route! {
            $id $request ($($($input)+)?) $response ($($($output)+)?) $($companion)?
        })*

        /// Adds the schemas of all request and response bodies to `generator`.
        #[cfg(feature = "schema")]
        pub fn add_body_schemas(generator: &mut schemars::SchemaGenerator) {$(
            $(generator.subschema_for::<$($input)+>();)?
            $(generator.subschema_for::<$($output)+>();)?
            $(generator.subschema_for::<$companion>();)?
        )*}
    };
}

macro_rules! released_routes {
    ($(
        $id:ident $method:literal $path:literal $permission:ident $watch:literal
        $request:ident $(($($input:tt)+))?,
        $response:ident $(($($output:tt)+))? $(+ $companion:ident)?, $summary:literal;
    )*) => {
        /// Identifies a route of release 0.1.1. [`ApiRoute`] also has the newer ones.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum RouteId { $(#[doc = $summary] $id,)* }

        /// The routes of release 0.1.1. [`API_ROUTES`] also has the newer ones.
        pub const ROUTES: &[RouteSpec] = &[$(RouteSpec {
            id: RouteId::$id,
            method: $method,
            path: $path,
            permission: Permission::$permission,
            watch: $watch,
            request: body!($request $($($input)+)?),
            response: body!($response $($($output)+)?),
            summary: $summary,
        },)*];
    };
}

/// Implements `JsonRoute` and `ExtendedRoute` for the routes to which they apply.
macro_rules! json_route {
    ($id:ident Empty () Json $($rest:tt)+) => {
        json_route! { $id Json (()) Json $($rest)+ }
    };
    ($id:ident Json ($input:ty) Json (Vec<$item:ident>) $companion:ident) => {
        json_route! { $id Json ($input) Json (Vec<$item>) }
        impl ExtendedRoute for route::$id {
            type Extended = Vec<Extended<$item, $companion>>;
        }
    };
    ($id:ident Json ($input:ty) Json ($output:ident) $companion:ident) => {
        json_route! { $id Json ($input) Json ($output) }
        impl ExtendedRoute for route::$id {
            type Extended = Extended<$output, $companion>;
        }
    };
    ($id:ident Json ($input:ty) Json ($output:ty)) => {
        impl JsonRoute for route::$id {
            const ID: ApiRoute = ApiRoute::$id;
            type Request = $input;
            type Response = $output;
        }
    };
    ($id:ident $request:ident $input:tt $response:ident $output:tt) => {};
}

/// The `Body` of a row, or the name of its companion.
macro_rules! body {
    (@companion) => {
        None
    };
    (@companion $name:ident) => {
        Some(stringify!($name))
    };
    (Empty) => {
        Body::None
    };
    (Object) => {
        Body::Json("object")
    };
    ($kind:ident) => {
        Body::$kind
    };
    ($kind:ident Vec<$item:ident>) => {
        Body::$kind(concat!("Vec<", published_name!($item), ">"))
    };
    ($kind:ident $name:ident) => {
        Body::$kind(published_name!($name))
    };
}

/// The name of a type's schema. Types that were renamed keep the name that they were released with.
#[rustfmt::skip]
macro_rules! published_name {
    (ApplyResponse) => { "ApplyAnswer" };
    (AuditResponse) => { "AuditAnswer" };
    (BundleResponse) => { "BundleAnswer" };
    (CaWriteResponse) => { "CaWritten" };
    (CreateTokenResponse) => { "CreateTokenAnswer" };
    (CsrResponse) => { "CsrAnswer" };
    (EdgesResponse) => { "EdgesAnswer" };
    (EnrolResponse) => { "EnrolAnswer" };
    (EventsResponse) => { "EventsAnswer" };
    (FlowsResponse) => { "FlowsAnswer" };
    (JoinServerResponse) => { "JoinServerAnswer" };
    (LeafResponse) => { "LeafAnswer" };
    (NodeResponse) => { "NodeAnswer" };
    (NodesWriteResponse) => { "NodesWritten" };
    (ScopedApplyRequest) => { "ApplyRequest" };
    (ServiceResponse) => { "ServiceAnswer" };
    (SetAccessResponse) => { "SetAccessAnswer" };
    (SlowResponse) => { "SlowAnswer" };
    (WhyResponse) => { "WhyAnswer" };
    (WriteResponse) => { "Written" };
    ($name:ident) => { stringify!($name) };
}

pub(super) use {all_routes, body, json_route, published_name, released_routes, routes};
