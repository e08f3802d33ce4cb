//! The methods and message types of all services, read from their descriptors.

use std::collections::BTreeSet;

use balsa_proto::gateway::GATEWAY_ROUTES;
use prost_reflect::{DescriptorPool, FieldDescriptor, MessageDescriptor, MethodDescriptor};

/// What the generator needs of the descriptors, in a form that is quick to walk.
pub(crate) struct Schema {
    pub methods: Vec<Method>,
    /// The fields of each message type.
    pub types: Vec<Vec<Field>>,
}

pub(crate) struct Method {
    pub grpc_path: String,
    pub gateway_path: Option<&'static str>,
    /// The index of the request's type.
    pub input: usize,
    /// The number of fields in that type and in all types that it contains.
    pub reachable_fields: u64,
    pub is_client_streaming: bool,
    /// Whether a call may stay open although the server has received the whole request.
    pub may_stay_open: bool,
}

pub(crate) struct Field {
    pub number: u32,
    pub name: String,
    pub kind: Kind,
    pub is_list: bool,
    pub is_in_oneof: bool,
    /// Whether a value of this field can contain the field again.
    pub is_recursive: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// An integer or an enum.
    Number,
    Bool,
    Bytes,
    String,
    /// A message, with the index of its type.
    Message(usize),
}

/// The unary methods that wait: for a lock, or after wrong passwords.
const WAITING: [&str; 3] = ["Lock", "Campaign", "Authenticate"];

impl Schema {
    pub(crate) fn load() -> Schema {
        let mut pool = DescriptorPool::new();
        for files in [
            balsa_proto::FILE_DESCRIPTOR_SET,
            tonic_health::pb::FILE_DESCRIPTOR_SET,
            tonic_reflection::pb::v1::FILE_DESCRIPTOR_SET,
            tonic_reflection::pb::v1alpha::FILE_DESCRIPTOR_SET,
        ] {
            pool.decode_file_descriptor_set(files).expect("decode the descriptors");
        }

        let types: Vec<_> = pool.all_messages().collect();
        let fields =
            |of: &MessageDescriptor| of.fields().map(|field| Field::new(&field, &types)).collect();

        let mut methods = Vec::new();
        // That package is only served on the peer port.
        for service in pool.services().filter(|service| service.package_name() != "balsa.raft.v1") {
            methods.extend(service.methods().map(|method| Method::new(&method, &types)));
        }
        Schema { methods, types: types.iter().map(fields).collect() }
    }
}

impl Method {
    fn new(method: &MethodDescriptor, types: &[MessageDescriptor]) -> Method {
        let name = format!("{}/{}", method.parent_service().full_name(), method.name());
        let route = GATEWAY_ROUTES.iter().find(|(_, method)| *method == name);
        let input = index_of(&method.input(), types);
        let fields = reachable(input, types).into_iter().map(|index| types[index].fields().len());

        Method {
            grpc_path: format!("/{name}"),
            gateway_path: route.map(|(path, _)| *path),
            input,
            reachable_fields: fields.sum::<usize>() as u64,
            is_client_streaming: method.is_client_streaming(),
            may_stay_open: method.is_server_streaming() || WAITING.contains(&method.name()),
        }
    }
}

impl Field {
    fn new(field: &FieldDescriptor, types: &[MessageDescriptor]) -> Field {
        let kind = match field.kind() {
            prost_reflect::Kind::Bool => Kind::Bool,
            prost_reflect::Kind::Bytes => Kind::Bytes,
            prost_reflect::Kind::String => Kind::String,
            prost_reflect::Kind::Message(message) => Kind::Message(index_of(&message, types)),
            _ => Kind::Number,
        };
        let parent = index_of(field.parent_message(), types);

        Field {
            number: field.number(),
            name: field.name().to_owned(),
            kind,
            is_list: field.is_list(),
            is_in_oneof: field.containing_oneof().is_some(),
            is_recursive: matches!(kind, Kind::Message(of) if reachable(of, types).contains(&parent)),
        }
    }
}

fn index_of(message: &MessageDescriptor, types: &[MessageDescriptor]) -> usize {
    types.iter().position(|other| other == message).expect("the pool has all types")
}

/// A type, and all types that it contains at any depth.
fn reachable(root: usize, types: &[MessageDescriptor]) -> BTreeSet<usize> {
    let mut found = BTreeSet::new();
    let mut pending = vec![root];
    while let Some(index) = pending.pop() {
        if found.insert(index) {
            for field in types[index].fields() {
                pending.extend(field.kind().as_message().map(|inner| index_of(inner, types)));
            }
        }
    }
    found
}
