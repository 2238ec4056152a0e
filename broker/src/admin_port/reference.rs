//! Generates the book's reference pages for the metrics and the HTTP API.

use std::fs;
use std::path::Path;

use corelog_admin::OPERATIONS;
use corelog_manual::reference::{assert_file, assert_part, prose, table};
use serde_json::Value;

use super::api::{OPENAPI, PREFIX};
use super::families::{Family, PARTS};
use super::shard_metrics::METRICS;

#[test]
fn reference_of_metrics_is_current() {
    let row = |family: &Family| {
        let labels: Vec<_> = family.labels().iter().map(|label| format!("`{label}`")).collect();
        [
            format!("`{}`", family.name()),
            family.kind().into(),
            labels.join(", "),
            family.help().into(),
        ]
    };
    let of_shards: Vec<_> =
        METRICS.iter().map(|(_, name, help)| Family::of_shards(name, help)).collect();

    let guides = guides_and_alerts();
    let is_used = |family: &Family| guides.contains(&family.name());

    let headings = ["Metric", "Type", "Labels", "Meaning"];
    for (part, families) in [PARTS, &[("shards", &of_shards[..])]].concat() {
        let (used, advanced): (Vec<_>, Vec<_>) = families.iter().copied().partition(is_used);
        let mut text = table(headings, used.iter().map(row));
        if !advanced.is_empty() {
            text += "### Advanced\n\n";
            text += &table(headings, advanced.iter().map(row));
        }
        assert_part("metrics.md", part, &text);
    }
}

/// The text of the handwritten pages, the alert rules and the dashboard. A metric that none of them names is advanced.
fn guides_and_alerts() -> String {
    let broker = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut text = String::new();
    for folder in ["docs", "deploy/monitoring"] {
        for entry in fs::read_dir(broker.join(folder)).unwrap() {
            let path = entry.unwrap().path();
            if path.extension().is_some_and(|kind| kind == "md" || kind == "yml" || kind == "json")
            {
                text += &fs::read_to_string(path).unwrap();
            }
        }
    }
    text
}

#[test]
fn reference_of_the_http_api_is_current() {
    const PAGE: &str = "http-api.md";
    assert_file("openapi.json", &OPENAPI);
    let document: Value = serde_json::from_str(&OPENAPI).unwrap();

    let (mut operations, mut views) = (String::new(), String::new());
    for (path, methods) in
        entries(&document["paths"]).filter(|(path, _)| !path.ends_with("/preview"))
    {
        let is_operation =
            OPERATIONS.iter().any(|route| path.strip_prefix(PREFIX) == Some(route.name));
        let part = if is_operation { &mut operations } else { &mut views };
        part.extend(entries(methods).map(|(method, route)| route_section(method, path, route)));
    }
    assert_part(PAGE, "operations", &operations);
    assert_part(PAGE, "views", &views);

    let statuses = entries(&document["components"]["responses"])
        .map(|(status, response)| [status.clone(), description(response).into()]);
    assert_part(PAGE, "statuses", &table(["Status", "Meaning"], statuses));

    let types = entries(&document["components"]["schemas"])
        .map(|(name, schema)| type_section(name, schema));
    assert_part(PAGE, "types", &types.collect::<String>());
}

fn route_section(method: &str, path: &str, route: &Value) -> String {
    let input = if method == "get" {
        let rows = items(&route["parameters"]).map(|parameter| {
            field(
                parameter["name"].as_str().unwrap(),
                &parameter["schema"],
                parameter["required"] == true,
            )
        });
        table(["Parameter", "Type", "Meaning"], rows)
    } else {
        let body = json_schema(&route["requestBody"]);
        let rows = entries(&body["properties"]).map(|(name, schema)| {
            field(name, schema, items(&body["required"]).any(|required| required == name))
        });
        table(["Field", "Type", "Meaning"], rows)
    };

    let heading = format!("### {} {path}", method.to_uppercase());
    let result = type_of(json_schema(&route["responses"]["200"]));
    format!("{heading}\n\n{}\n\n{input}Result: {result}.\n\n", prose(description(route)))
}

fn type_section(name: &str, schema: &Value) -> String {
    let fields = |form: &Value| {
        let rows = entries(&form["properties"]).map(|(name, schema)| field(name, schema, false));
        table(["Field", "Type", "Meaning"], rows)
    };
    let alternatives: Vec<_> = items(&schema["anyOf"]).map(fields).collect();
    let head = format!("### {name}\n\n{}", prose(description(schema)));
    format!("{}\n\n{}{}", head.trim_end(), fields(schema), alternatives.join("Or:\n\n"))
}

fn field(name: &str, schema: &Value, is_required: bool) -> [String; 3] {
    let required = if is_required { ", required" } else { "" };
    [format!("`{name}`"), type_of(schema) + required, description(schema).into()]
}

/// Describes a schema in words, such as "list of string or null".
fn type_of(schema: &Value) -> String {
    if let Some((_, name)) = schema["$ref"].as_str().and_then(|path| path.rsplit_once('/')) {
        return format!("[{name}](#{})", name.to_lowercase());
    }

    let values = items(&schema["enum"]).chain(schema.get("const"));
    let mut choices: Vec<_> = values.map(|value| format!("`{value}`")).collect();
    choices.extend(items(&schema["anyOf"]).chain(items(&schema["oneOf"])).map(type_of));
    if !choices.is_empty() {
        return choices.join(" or ");
    }

    let inner = |key: &str| match type_of(&schema[key]) {
        words if words.contains(" or ") => format!("({words})"),
        words => words,
    };
    // A schema's `type` is a list of names, or a single name.
    let names = items(&schema["type"]).chain([&schema["type"]]).filter_map(Value::as_str);
    choices.extend(names.map(|name| match name {
        "array" => format!("list of {}", inner("items")),
        "object" if schema["additionalProperties"].is_object() => {
            format!("map of {}", inner("additionalProperties"))
        }
        _ => name.to_owned(),
    }));
    assert!(!choices.is_empty(), "no words for {schema}");
    choices.join(" or ")
}

fn json_schema(message: &Value) -> &Value {
    &message["content"]["application/json"]["schema"]
}

fn description(value: &Value) -> &str {
    value["description"].as_str().unwrap_or_default()
}

fn entries(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}
