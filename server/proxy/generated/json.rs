// Generated from lockstep.proto by src/json/generator.rs.

impl Serialize for v1::HoldOptions {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        { let it = &self.lock_delay_ms; map.serialize_entry("lock_delay_ms", it)?; }
        { let it = &self.max_hold_ms; map.serialize_entry("max_hold_ms", it)?; }
        { let it = &self.min_hold_ms; map.serialize_entry("min_hold_ms", it)?; }
        map.end()
    }
}

impl<'de> Deserialize<'de> for v1::HoldOptions {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(MessageVisitor(PhantomData))
    }
}

impl Fields for v1::HoldOptions {
    fn read<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<bool, A::Error> {
        match name {
            "lock_delay_ms" | "lockDelayMs" => if let Some(Unsigned(it)) = map.next_value()? { self.lock_delay_ms = it; },
            "max_hold_ms" | "maxHoldMs" => if let Some(Unsigned(it)) = map.next_value()? { self.max_hold_ms = it; },
            "min_hold_ms" | "minHoldMs" => if let Some(Unsigned(it)) = map.next_value()? { self.min_hold_ms = it; },
            _ => return Ok(false),
        }
        Ok(true)
    }
}

impl Serialize for v1::Grant {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        { let it = &self.token; map.serialize_entry("token", &Unsigned(*it))?; }
        { let it = &self.fence; map.serialize_entry("fence", &Unsigned(*it))?; }
        { let it = &self.slot; map.serialize_entry("slot", it)?; }
        { let it = &self.holders; map.serialize_entry("holders", it)?; }
        if let Some(it) = &self.valid_ms { map.serialize_entry("valid_ms", it)?; }
        if let Some(it) = &self.waited_ms { map.serialize_entry("waited_ms", it)?; }
        { let it = &self.release_requested; map.serialize_entry("release_requested", it)?; }
        map.end()
    }
}

impl<'de> Deserialize<'de> for v1::Grant {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(MessageVisitor(PhantomData))
    }
}

impl Fields for v1::Grant {
    fn read<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<bool, A::Error> {
        match name {
            "token" => if let Some(Unsigned(it)) = map.next_value()? { self.token = it; },
            "fence" => if let Some(Unsigned(it)) = map.next_value()? { self.fence = it; },
            "slot" => if let Some(Unsigned(it)) = map.next_value()? { self.slot = it; },
            "holders" => if let Some(Unsigned(it)) = map.next_value()? { self.holders = it; },
            "valid_ms" | "validMs" => if let Some(Unsigned(it)) = map.next_value()? { self.valid_ms = Some(it); },
            "waited_ms" | "waitedMs" => if let Some(Unsigned(it)) = map.next_value()? { self.waited_ms = Some(it); },
            "release_requested" | "releaseRequested" => if let Some(it) = map.next_value()? { self.release_requested = it; },
            _ => return Ok(false),
        }
        Ok(true)
    }
}

impl Serialize for v1::OpenSessionRequest {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        { let it = &self.namespace; map.serialize_entry("namespace", it)?; }
        { let it = &self.client_id; map.serialize_entry("client_id", it)?; }
        { let it = &self.ttl_ms; map.serialize_entry("ttl_ms", it)?; }
        map.end()
    }
}

impl<'de> Deserialize<'de> for v1::OpenSessionRequest {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(MessageVisitor(PhantomData))
    }
}

impl Fields for v1::OpenSessionRequest {
    fn read<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<bool, A::Error> {
        match name {
            "namespace" => if let Some(it) = map.next_value()? { self.namespace = it; },
            "client_id" | "clientId" => if let Some(it) = map.next_value()? { self.client_id = it; },
            "ttl_ms" | "ttlMs" => if let Some(Unsigned(it)) = map.next_value()? { self.ttl_ms = it; },
            _ => return Ok(false),
        }
        Ok(true)
    }
}

impl Serialize for v1::OpenSessionResponse {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        { let it = &self.session; map.serialize_entry("session", it)?; }
        { let it = &self.session_id; map.serialize_entry("session_id", it)?; }
        { let it = &self.ttl_ms; map.serialize_entry("ttl_ms", it)?; }
        { let it = &self.valid_ms; map.serialize_entry("valid_ms", it)?; }
        { let it = &self.waited_ms; map.serialize_entry("waited_ms", it)?; }
        map.end()
    }
}

impl<'de> Deserialize<'de> for v1::OpenSessionResponse {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(MessageVisitor(PhantomData))
    }
}

impl Fields for v1::OpenSessionResponse {
    fn read<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<bool, A::Error> {
        match name {
            "session" => if let Some(it) = map.next_value()? { self.session = it; },
            "session_id" | "sessionId" => if let Some(it) = map.next_value()? { self.session_id = it; },
            "ttl_ms" | "ttlMs" => if let Some(Unsigned(it)) = map.next_value()? { self.ttl_ms = it; },
            "valid_ms" | "validMs" => if let Some(Unsigned(it)) = map.next_value()? { self.valid_ms = it; },
            "waited_ms" | "waitedMs" => if let Some(Unsigned(it)) = map.next_value()? { self.waited_ms = it; },
            _ => return Ok(false),
        }
        Ok(true)
    }
}

impl Serialize for v1::KeepAliveRequest {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        { let it = &self.session; map.serialize_entry("session", it)?; }
        map.end()
    }
}

impl<'de> Deserialize<'de> for v1::KeepAliveRequest {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(MessageVisitor(PhantomData))
    }
}

impl Fields for v1::KeepAliveRequest {
    fn read<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<bool, A::Error> {
        match name {
            "session" => if let Some(it) = map.next_value()? { self.session = it; },
            _ => return Ok(false),
        }
        Ok(true)
    }
}

impl Serialize for v1::KeepAliveResponse {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        { let it = &self.valid_ms; map.serialize_entry("valid_ms", it)?; }
        { let it = &self.change_counter; map.serialize_entry("change_counter", &Unsigned(*it))?; }
        { let it = &self.waited_ms; map.serialize_entry("waited_ms", it)?; }
        map.end()
    }
}

impl<'de> Deserialize<'de> for v1::KeepAliveResponse {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(MessageVisitor(PhantomData))
    }
}

impl Fields for v1::KeepAliveResponse {
    fn read<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<bool, A::Error> {
        match name {
            "valid_ms" | "validMs" => if let Some(Unsigned(it)) = map.next_value()? { self.valid_ms = it; },
            "change_counter" | "changeCounter" => if let Some(Unsigned(it)) = map.next_value()? { self.change_counter = it; },
            "waited_ms" | "waitedMs" => if let Some(Unsigned(it)) = map.next_value()? { self.waited_ms = it; },
            _ => return Ok(false),
        }
        Ok(true)
    }
}

impl Serialize for v1::KeepAliveStreamRequest {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        { let it = &self.session; map.serialize_entry("session", it)?; }
        { let it = &self.sequence; map.serialize_entry("sequence", &Unsigned(*it))?; }
        map.end()
    }
}

impl<'de> Deserialize<'de> for v1::KeepAliveStreamRequest {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(MessageVisitor(PhantomData))
    }
}

impl Fields for v1::KeepAliveStreamRequest {
    fn read<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<bool, A::Error> {
        match name {
            "session" => if let Some(it) = map.next_value()? { self.session = it; },
            "sequence" => if let Some(Unsigned(it)) = map.next_value()? { self.sequence = it; },
            _ => return Ok(false),
        }
        Ok(true)
    }
}

impl Serialize for v1::KeepAliveStreamResponse {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        { let it = &self.sequence; map.serialize_entry("sequence", &Unsigned(*it))?; }
        { let it = &self.valid_ms; map.serialize_entry("valid_ms", it)?; }
        { let it = &self.change_counter; map.serialize_entry("change_counter", &Unsigned(*it))?; }
        if let Some(it) = &self.error { map.serialize_entry("error", it)?; }
        { let it = &self.waited_ms; map.serialize_entry("waited_ms", it)?; }
        map.end()
    }
}

impl<'de> Deserialize<'de> for v1::KeepAliveStreamResponse {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(MessageVisitor(PhantomData))
    }
}

impl Fields for v1::KeepAliveStreamResponse {
    fn read<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<bool, A::Error> {
        match name {
            "sequence" => if let Some(Unsigned(it)) = map.next_value()? { self.sequence = it; },
            "valid_ms" | "validMs" => if let Some(Unsigned(it)) = map.next_value()? { self.valid_ms = it; },
            "change_counter" | "changeCounter" => if let Some(Unsigned(it)) = map.next_value()? { self.change_counter = it; },
            "error" => if let Some(it) = map.next_value()? { self.error = Some(it); },
            "waited_ms" | "waitedMs" => if let Some(Unsigned(it)) = map.next_value()? { self.waited_ms = it; },
            _ => return Ok(false),
        }
        Ok(true)
    }
}

impl Serialize for v1::KeepAliveError {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        { let it = &self.code; map.serialize_entry("code", it)?; }
        { let it = &self.reason; map.serialize_entry("reason", it)?; }
        { let it = &self.message; map.serialize_entry("message", it)?; }
        map.end()
    }
}

impl<'de> Deserialize<'de> for v1::KeepAliveError {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(MessageVisitor(PhantomData))
    }
}

impl Fields for v1::KeepAliveError {
    fn read<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<bool, A::Error> {
        match name {
            "code" => if let Some(Unsigned(it)) = map.next_value()? { self.code = it; },
            "reason" => if let Some(it) = map.next_value()? { self.reason = it; },
            "message" => if let Some(it) = map.next_value()? { self.message = it; },
            _ => return Ok(false),
        }
        Ok(true)
    }
}

impl Serialize for v1::GetSessionRequest {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        { let it = &self.session; map.serialize_entry("session", it)?; }
        map.end()
    }
}

impl<'de> Deserialize<'de> for v1::GetSessionRequest {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(MessageVisitor(PhantomData))
    }
}

impl Fields for v1::GetSessionRequest {
    fn read<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<bool, A::Error> {
        match name {
            "session" => if let Some(it) = map.next_value()? { self.session = it; },
            _ => return Ok(false),
        }
        Ok(true)
    }
}

impl Serialize for v1::GetSessionResponse {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        { let it = &self.client_id; map.serialize_entry("client_id", it)?; }
        { let it = &self.ttl_ms; map.serialize_entry("ttl_ms", it)?; }
        { let it = &self.claims; map.serialize_entry("claims", it)?; }
        map.end()
    }
}

impl<'de> Deserialize<'de> for v1::GetSessionResponse {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(MessageVisitor(PhantomData))
    }
}

impl Fields for v1::GetSessionResponse {
    fn read<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<bool, A::Error> {
        match name {
            "client_id" | "clientId" => if let Some(it) = map.next_value()? { self.client_id = it; },
            "ttl_ms" | "ttlMs" => if let Some(Unsigned(it)) = map.next_value()? { self.ttl_ms = it; },
            "claims" => if let Some(it) = map.next_value()? { self.claims = it; },
            _ => return Ok(false),
        }
        Ok(true)
    }
}

impl Serialize for v1::Claim {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        { let it = &self.name; map.serialize_entry("name", it)?; }
        { let it = &self.request_id; map.serialize_entry("request_id", &Unsigned(*it))?; }
        { let it = &self.mode; map.serialize_entry("mode", &Named(v1::Mode::try_from(*it).ok().map(|it| it.as_str_name()), *it))?; }
        { let it = &self.permits; map.serialize_entry("permits", it)?; }
        { let it = &self.token; map.serialize_entry("token", &Unsigned(*it))?; }
        { let it = &self.fence; map.serialize_entry("fence", &Unsigned(*it))?; }
        { let it = &self.since_ms; map.serialize_entry("since_ms", &Unsigned(*it))?; }
        { let it = &self.release_requested; map.serialize_entry("release_requested", it)?; }
        map.end()
    }
}

impl<'de> Deserialize<'de> for v1::Claim {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(MessageVisitor(PhantomData))
    }
}

impl Fields for v1::Claim {
    fn read<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<bool, A::Error> {
        match name {
            "name" => if let Some(it) = map.next_value()? { self.name = it; },
            "request_id" | "requestId" => if let Some(Unsigned(it)) = map.next_value()? { self.request_id = it; },
            "mode" => if let Some(it) = map.next_value_seed(Choice(|it| v1::Mode::from_str_name(it).map(i32::from)))? { self.mode = it; },
            "permits" => if let Some(Unsigned(it)) = map.next_value()? { self.permits = it; },
            "token" => if let Some(Unsigned(it)) = map.next_value()? { self.token = it; },
            "fence" => if let Some(Unsigned(it)) = map.next_value()? { self.fence = it; },
            "since_ms" | "sinceMs" => if let Some(Unsigned(it)) = map.next_value()? { self.since_ms = it; },
            "release_requested" | "releaseRequested" => if let Some(it) = map.next_value()? { self.release_requested = it; },
            _ => return Ok(false),
        }
        Ok(true)
    }
}

impl Serialize for v1::CloseSessionRequest {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        { let it = &self.session; map.serialize_entry("session", it)?; }
        map.end()
    }
}

impl<'de> Deserialize<'de> for v1::CloseSessionRequest {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(MessageVisitor(PhantomData))
    }
}

impl Fields for v1::CloseSessionRequest {
    fn read<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<bool, A::Error> {
        match name {
            "session" => if let Some(it) = map.next_value()? { self.session = it; },
            _ => return Ok(false),
        }
        Ok(true)
    }
}

impl Serialize for v1::CloseSessionResponse {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        { let it = &self.released; map.serialize_entry("released", it)?; }
        { let it = &self.released_total; map.serialize_entry("released_total", it)?; }
        map.end()
    }
}

impl<'de> Deserialize<'de> for v1::CloseSessionResponse {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(MessageVisitor(PhantomData))
    }
}

impl Fields for v1::CloseSessionResponse {
    fn read<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<bool, A::Error> {
        match name {
            "released" => if let Some(it) = map.next_value()? { self.released = it; },
            "released_total" | "releasedTotal" => if let Some(Unsigned(it)) = map.next_value()? { self.released_total = it; },
            _ => return Ok(false),
        }
        Ok(true)
    }
}

impl Serialize for v1::ExpireSessionRequest {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        { let it = &self.session; map.serialize_entry("session", it)?; }
        map.end()
    }
}

impl<'de> Deserialize<'de> for v1::ExpireSessionRequest {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(MessageVisitor(PhantomData))
    }
}

impl Fields for v1::ExpireSessionRequest {
    fn read<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<bool, A::Error> {
        match name {
            "session" => if let Some(it) = map.next_value()? { self.session = it; },
            _ => return Ok(false),
        }
        Ok(true)
    }
}

impl Serialize for v1::ExpireSessionResponse {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        map.end()
    }
}

impl<'de> Deserialize<'de> for v1::ExpireSessionResponse {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(MessageVisitor(PhantomData))
    }
}

impl Fields for v1::ExpireSessionResponse {
    fn read<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<bool, A::Error> {
        match name {
            _ => return Ok(false),
        }
        Ok(true)
    }
}

impl Serialize for v1::AcquireRequest {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        { let it = &self.session; map.serialize_entry("session", it)?; }
        { let it = &self.name; map.serialize_entry("name", it)?; }
        { let it = &self.request_id; map.serialize_entry("request_id", &Unsigned(*it))?; }
        { let it = &self.mode; map.serialize_entry("mode", &Named(v1::Mode::try_from(*it).ok().map(|it| it.as_str_name()), *it))?; }
        { let it = &self.permits; map.serialize_entry("permits", it)?; }
        { let it = &self.wait_ms; map.serialize_entry("wait_ms", it)?; }
        { let it = &self.value; map.serialize_entry("value", &Base64(it))?; }
        if let Some(it) = &self.options { map.serialize_entry("options", it)?; }
        map.end()
    }
}

impl<'de> Deserialize<'de> for v1::AcquireRequest {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(MessageVisitor(PhantomData))
    }
}

impl Fields for v1::AcquireRequest {
    fn read<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<bool, A::Error> {
        match name {
            "session" => if let Some(it) = map.next_value()? { self.session = it; },
            "name" => if let Some(it) = map.next_value()? { self.name = it; },
            "request_id" | "requestId" => if let Some(Unsigned(it)) = map.next_value()? { self.request_id = it; },
            "mode" => if let Some(it) = map.next_value_seed(Choice(|it| v1::Mode::from_str_name(it).map(i32::from)))? { self.mode = it; },
            "permits" => if let Some(Unsigned(it)) = map.next_value()? { self.permits = it; },
            "wait_ms" | "waitMs" => if let Some(Unsigned(it)) = map.next_value()? { self.wait_ms = it; },
            "value" => if let Some(Base64(it)) = map.next_value()? { self.value = it; },
            "options" => if let Some(it) = map.next_value()? { self.options = Some(it); },
            _ => return Ok(false),
        }
        Ok(true)
    }
}

impl Serialize for v1::AcquireResponse {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        { let it = &self.outcome; map.serialize_entry("outcome", &Named(v1::Outcome::try_from(*it).ok().map(|it| it.as_str_name()), *it))?; }
        if let Some(it) = &self.grant { map.serialize_entry("grant", it)?; }
        { let it = &self.position; map.serialize_entry("position", it)?; }
        if let Some(it) = &self.detail { map.serialize_entry("detail", it)?; }
        { let it = &self.grace_left_ms; map.serialize_entry("grace_left_ms", it)?; }
        map.end()
    }
}

impl<'de> Deserialize<'de> for v1::AcquireResponse {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(MessageVisitor(PhantomData))
    }
}

impl Fields for v1::AcquireResponse {
    fn read<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<bool, A::Error> {
        match name {
            "outcome" => if let Some(it) = map.next_value_seed(Choice(|it| v1::Outcome::from_str_name(it).map(i32::from)))? { self.outcome = it; },
            "grant" => if let Some(it) = map.next_value()? { self.grant = Some(it); },
            "position" => if let Some(Unsigned(it)) = map.next_value()? { self.position = it; },
            "detail" => if let Some(it) = map.next_value()? { self.detail = Some(it); },
            "grace_left_ms" | "graceLeftMs" => if let Some(Unsigned(it)) = map.next_value()? { self.grace_left_ms = it; },
            _ => return Ok(false),
        }
        Ok(true)
    }
}

impl Serialize for v1::ReleaseRequest {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        { let it = &self.session; map.serialize_entry("session", it)?; }
        { let it = &self.name; map.serialize_entry("name", it)?; }
        { let it = &self.token; map.serialize_entry("token", &Unsigned(*it))?; }
        { let it = &self.request_id; map.serialize_entry("request_id", &Unsigned(*it))?; }
        map.end()
    }
}

impl<'de> Deserialize<'de> for v1::ReleaseRequest {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(MessageVisitor(PhantomData))
    }
}

impl Fields for v1::ReleaseRequest {
    fn read<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<bool, A::Error> {
        match name {
            "session" => if let Some(it) = map.next_value()? { self.session = it; },
            "name" => if let Some(it) = map.next_value()? { self.name = it; },
            "token" => if let Some(Unsigned(it)) = map.next_value()? { self.token = it; },
            "request_id" | "requestId" => if let Some(Unsigned(it)) = map.next_value()? { self.request_id = it; },
            _ => return Ok(false),
        }
        Ok(true)
    }
}

impl Serialize for v1::ReleaseResponse {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        { let it = &self.released; map.serialize_entry("released", it)?; }
        map.end()
    }
}

impl<'de> Deserialize<'de> for v1::ReleaseResponse {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(MessageVisitor(PhantomData))
    }
}

impl Fields for v1::ReleaseResponse {
    fn read<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<bool, A::Error> {
        match name {
            "released" => if let Some(it) = map.next_value()? { self.released = it; },
            _ => return Ok(false),
        }
        Ok(true)
    }
}

impl Serialize for v1::AcquireBatchRequest {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        { let it = &self.calls; map.serialize_entry("calls", it)?; }
        map.end()
    }
}

impl<'de> Deserialize<'de> for v1::AcquireBatchRequest {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(MessageVisitor(PhantomData))
    }
}

impl Fields for v1::AcquireBatchRequest {
    fn read<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<bool, A::Error> {
        match name {
            "calls" => if let Some(it) = map.next_value()? { self.calls = it; },
            _ => return Ok(false),
        }
        Ok(true)
    }
}

impl Serialize for v1::AcquireBatchResponse {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        { let it = &self.results; map.serialize_entry("results", it)?; }
        map.end()
    }
}

impl<'de> Deserialize<'de> for v1::AcquireBatchResponse {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(MessageVisitor(PhantomData))
    }
}

impl Fields for v1::AcquireBatchResponse {
    fn read<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<bool, A::Error> {
        match name {
            "results" => if let Some(it) = map.next_value()? { self.results = it; },
            _ => return Ok(false),
        }
        Ok(true)
    }
}

impl Serialize for v1::AcquireResult {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        if let Some(it) = &self.reply { map.serialize_entry("reply", it)?; }
        if let Some(it) = &self.error { map.serialize_entry("error", it)?; }
        map.end()
    }
}

impl<'de> Deserialize<'de> for v1::AcquireResult {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(MessageVisitor(PhantomData))
    }
}

impl Fields for v1::AcquireResult {
    fn read<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<bool, A::Error> {
        match name {
            "reply" => if let Some(it) = map.next_value()? { self.reply = Some(it); },
            "error" => if let Some(it) = map.next_value()? { self.error = Some(it); },
            _ => return Ok(false),
        }
        Ok(true)
    }
}

impl Serialize for v1::ReleaseBatchRequest {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        { let it = &self.calls; map.serialize_entry("calls", it)?; }
        map.end()
    }
}

impl<'de> Deserialize<'de> for v1::ReleaseBatchRequest {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(MessageVisitor(PhantomData))
    }
}

impl Fields for v1::ReleaseBatchRequest {
    fn read<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<bool, A::Error> {
        match name {
            "calls" => if let Some(it) = map.next_value()? { self.calls = it; },
            _ => return Ok(false),
        }
        Ok(true)
    }
}

impl Serialize for v1::ReleaseBatchResponse {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        { let it = &self.results; map.serialize_entry("results", it)?; }
        map.end()
    }
}

impl<'de> Deserialize<'de> for v1::ReleaseBatchResponse {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(MessageVisitor(PhantomData))
    }
}

impl Fields for v1::ReleaseBatchResponse {
    fn read<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<bool, A::Error> {
        match name {
            "results" => if let Some(it) = map.next_value()? { self.results = it; },
            _ => return Ok(false),
        }
        Ok(true)
    }
}

impl Serialize for v1::ReleaseResult {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        if let Some(it) = &self.reply { map.serialize_entry("reply", it)?; }
        if let Some(it) = &self.error { map.serialize_entry("error", it)?; }
        map.end()
    }
}

impl<'de> Deserialize<'de> for v1::ReleaseResult {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(MessageVisitor(PhantomData))
    }
}

impl Fields for v1::ReleaseResult {
    fn read<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<bool, A::Error> {
        match name {
            "reply" => if let Some(it) = map.next_value()? { self.reply = Some(it); },
            "error" => if let Some(it) = map.next_value()? { self.error = Some(it); },
            _ => return Ok(false),
        }
        Ok(true)
    }
}

impl Serialize for v1::CallError {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        { let it = &self.reason; map.serialize_entry("reason", it)?; }
        { let it = &self.detail; map.serialize_entry("detail", it)?; }
        { let it = &self.status; map.serialize_entry("status", it)?; }
        if let Some(it) = &self.retry_after_ms { map.serialize_entry("retry_after_ms", it)?; }
        map.end()
    }
}

impl<'de> Deserialize<'de> for v1::CallError {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(MessageVisitor(PhantomData))
    }
}

impl Fields for v1::CallError {
    fn read<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<bool, A::Error> {
        match name {
            "reason" => if let Some(it) = map.next_value()? { self.reason = it; },
            "detail" => if let Some(it) = map.next_value()? { self.detail = it; },
            "status" => if let Some(Unsigned(it)) = map.next_value()? { self.status = it; },
            "retry_after_ms" | "retryAfterMs" => if let Some(Unsigned(it)) = map.next_value()? { self.retry_after_ms = Some(it); },
            _ => return Ok(false),
        }
        Ok(true)
    }
}

impl Serialize for v1::CancelRequest {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        { let it = &self.session; map.serialize_entry("session", it)?; }
        { let it = &self.request_id; map.serialize_entry("request_id", &Unsigned(*it))?; }
        map.end()
    }
}

impl<'de> Deserialize<'de> for v1::CancelRequest {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(MessageVisitor(PhantomData))
    }
}

impl Fields for v1::CancelRequest {
    fn read<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<bool, A::Error> {
        match name {
            "session" => if let Some(it) = map.next_value()? { self.session = it; },
            "request_id" | "requestId" => if let Some(Unsigned(it)) = map.next_value()? { self.request_id = it; },
            _ => return Ok(false),
        }
        Ok(true)
    }
}

impl Serialize for v1::CancelResponse {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        map.end()
    }
}

impl<'de> Deserialize<'de> for v1::CancelResponse {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(MessageVisitor(PhantomData))
    }
}

impl Fields for v1::CancelResponse {
    fn read<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<bool, A::Error> {
        match name {
            _ => return Ok(false),
        }
        Ok(true)
    }
}

impl Serialize for v1::SetValueRequest {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        { let it = &self.session; map.serialize_entry("session", it)?; }
        { let it = &self.request_id; map.serialize_entry("request_id", &Unsigned(*it))?; }
        { let it = &self.version; map.serialize_entry("version", &Unsigned(*it))?; }
        { let it = &self.value; map.serialize_entry("value", &Base64(it))?; }
        map.end()
    }
}

impl<'de> Deserialize<'de> for v1::SetValueRequest {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(MessageVisitor(PhantomData))
    }
}

impl Fields for v1::SetValueRequest {
    fn read<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<bool, A::Error> {
        match name {
            "session" => if let Some(it) = map.next_value()? { self.session = it; },
            "request_id" | "requestId" => if let Some(Unsigned(it)) = map.next_value()? { self.request_id = it; },
            "version" => if let Some(Unsigned(it)) = map.next_value()? { self.version = it; },
            "value" => if let Some(Base64(it)) = map.next_value()? { self.value = it; },
            _ => return Ok(false),
        }
        Ok(true)
    }
}

impl Serialize for v1::SetValueResponse {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        { let it = &self.found; map.serialize_entry("found", it)?; }
        map.end()
    }
}

impl<'de> Deserialize<'de> for v1::SetValueResponse {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(MessageVisitor(PhantomData))
    }
}

impl Fields for v1::SetValueResponse {
    fn read<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<bool, A::Error> {
        match name {
            "found" => if let Some(it) = map.next_value()? { self.found = it; },
            _ => return Ok(false),
        }
        Ok(true)
    }
}

impl Serialize for v1::AcquireLeaseRequest {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        { let it = &self.name; map.serialize_entry("name", it)?; }
        { let it = &self.key; map.serialize_entry("key", it)?; }
        { let it = &self.ttl_ms; map.serialize_entry("ttl_ms", it)?; }
        { let it = &self.owner; map.serialize_entry("owner", it)?; }
        { let it = &self.mode; map.serialize_entry("mode", &Named(v1::Mode::try_from(*it).ok().map(|it| it.as_str_name()), *it))?; }
        { let it = &self.permits; map.serialize_entry("permits", it)?; }
        { let it = &self.wait_ms; map.serialize_entry("wait_ms", it)?; }
        { let it = &self.value; map.serialize_entry("value", &Base64(it))?; }
        if let Some(it) = &self.options { map.serialize_entry("options", it)?; }
        map.end()
    }
}

impl<'de> Deserialize<'de> for v1::AcquireLeaseRequest {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(MessageVisitor(PhantomData))
    }
}

impl Fields for v1::AcquireLeaseRequest {
    fn read<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<bool, A::Error> {
        match name {
            "name" => if let Some(it) = map.next_value()? { self.name = it; },
            "key" => if let Some(it) = map.next_value()? { self.key = it; },
            "ttl_ms" | "ttlMs" => if let Some(Unsigned(it)) = map.next_value()? { self.ttl_ms = it; },
            "owner" => if let Some(it) = map.next_value()? { self.owner = it; },
            "mode" => if let Some(it) = map.next_value_seed(Choice(|it| v1::Mode::from_str_name(it).map(i32::from)))? { self.mode = it; },
            "permits" => if let Some(Unsigned(it)) = map.next_value()? { self.permits = it; },
            "wait_ms" | "waitMs" => if let Some(Unsigned(it)) = map.next_value()? { self.wait_ms = it; },
            "value" => if let Some(Base64(it)) = map.next_value()? { self.value = it; },
            "options" => if let Some(it) = map.next_value()? { self.options = Some(it); },
            _ => return Ok(false),
        }
        Ok(true)
    }
}

impl Serialize for v1::AcquireLeaseResponse {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        { let it = &self.outcome; map.serialize_entry("outcome", &Named(v1::Outcome::try_from(*it).ok().map(|it| it.as_str_name()), *it))?; }
        if let Some(it) = &self.grant { map.serialize_entry("grant", it)?; }
        { let it = &self.position; map.serialize_entry("position", it)?; }
        if let Some(it) = &self.detail { map.serialize_entry("detail", it)?; }
        { let it = &self.grace_left_ms; map.serialize_entry("grace_left_ms", it)?; }
        map.end()
    }
}

impl<'de> Deserialize<'de> for v1::AcquireLeaseResponse {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(MessageVisitor(PhantomData))
    }
}

impl Fields for v1::AcquireLeaseResponse {
    fn read<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<bool, A::Error> {
        match name {
            "outcome" => if let Some(it) = map.next_value_seed(Choice(|it| v1::Outcome::from_str_name(it).map(i32::from)))? { self.outcome = it; },
            "grant" => if let Some(it) = map.next_value()? { self.grant = Some(it); },
            "position" => if let Some(Unsigned(it)) = map.next_value()? { self.position = it; },
            "detail" => if let Some(it) = map.next_value()? { self.detail = Some(it); },
            "grace_left_ms" | "graceLeftMs" => if let Some(Unsigned(it)) = map.next_value()? { self.grace_left_ms = it; },
            _ => return Ok(false),
        }
        Ok(true)
    }
}

impl Serialize for v1::RenewLeaseRequest {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        { let it = &self.name; map.serialize_entry("name", it)?; }
        { let it = &self.key; map.serialize_entry("key", it)?; }
        { let it = &self.ttl_ms; map.serialize_entry("ttl_ms", it)?; }
        map.end()
    }
}

impl<'de> Deserialize<'de> for v1::RenewLeaseRequest {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(MessageVisitor(PhantomData))
    }
}

impl Fields for v1::RenewLeaseRequest {
    fn read<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<bool, A::Error> {
        match name {
            "name" => if let Some(it) = map.next_value()? { self.name = it; },
            "key" => if let Some(it) = map.next_value()? { self.key = it; },
            "ttl_ms" | "ttlMs" => if let Some(Unsigned(it)) = map.next_value()? { self.ttl_ms = it; },
            _ => return Ok(false),
        }
        Ok(true)
    }
}

impl Serialize for v1::RenewLeaseResponse {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        if let Some(it) = &self.grant { map.serialize_entry("grant", it)?; }
        map.end()
    }
}

impl<'de> Deserialize<'de> for v1::RenewLeaseResponse {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(MessageVisitor(PhantomData))
    }
}

impl Fields for v1::RenewLeaseResponse {
    fn read<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<bool, A::Error> {
        match name {
            "grant" => if let Some(it) = map.next_value()? { self.grant = Some(it); },
            _ => return Ok(false),
        }
        Ok(true)
    }
}

impl Serialize for v1::ReleaseLeaseRequest {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        { let it = &self.name; map.serialize_entry("name", it)?; }
        { let it = &self.key; map.serialize_entry("key", it)?; }
        map.end()
    }
}

impl<'de> Deserialize<'de> for v1::ReleaseLeaseRequest {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(MessageVisitor(PhantomData))
    }
}

impl Fields for v1::ReleaseLeaseRequest {
    fn read<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<bool, A::Error> {
        match name {
            "name" => if let Some(it) = map.next_value()? { self.name = it; },
            "key" => if let Some(it) = map.next_value()? { self.key = it; },
            _ => return Ok(false),
        }
        Ok(true)
    }
}

impl Serialize for v1::ReleaseLeaseResponse {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        { let it = &self.released; map.serialize_entry("released", it)?; }
        map.end()
    }
}

impl<'de> Deserialize<'de> for v1::ReleaseLeaseResponse {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(MessageVisitor(PhantomData))
    }
}

impl Fields for v1::ReleaseLeaseResponse {
    fn read<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<bool, A::Error> {
        match name {
            "released" => if let Some(it) = map.next_value()? { self.released = it; },
            _ => return Ok(false),
        }
        Ok(true)
    }
}

impl Serialize for v1::CheckTokenRequest {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        { let it = &self.name; map.serialize_entry("name", it)?; }
        { let it = &self.token; map.serialize_entry("token", &Unsigned(*it))?; }
        { let it = &self.session_id; map.serialize_entry("session_id", it)?; }
        map.end()
    }
}

impl<'de> Deserialize<'de> for v1::CheckTokenRequest {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(MessageVisitor(PhantomData))
    }
}

impl Fields for v1::CheckTokenRequest {
    fn read<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<bool, A::Error> {
        match name {
            "name" => if let Some(it) = map.next_value()? { self.name = it; },
            "token" => if let Some(Unsigned(it)) = map.next_value()? { self.token = it; },
            "session_id" | "sessionId" => if let Some(it) = map.next_value()? { self.session_id = it; },
            _ => return Ok(false),
        }
        Ok(true)
    }
}

impl Serialize for v1::CheckTokenResponse {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        { let it = &self.current; map.serialize_entry("current", it)?; }
        { let it = &self.latest_token; map.serialize_entry("latest_token", &Unsigned(*it))?; }
        { let it = &self.fence_floor; map.serialize_entry("fence_floor", &Unsigned(*it))?; }
        map.end()
    }
}

impl<'de> Deserialize<'de> for v1::CheckTokenResponse {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(MessageVisitor(PhantomData))
    }
}

impl Fields for v1::CheckTokenResponse {
    fn read<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<bool, A::Error> {
        match name {
            "current" => if let Some(it) = map.next_value()? { self.current = it; },
            "latest_token" | "latestToken" => if let Some(Unsigned(it)) = map.next_value()? { self.latest_token = it; },
            "fence_floor" | "fenceFloor" => if let Some(Unsigned(it)) = map.next_value()? { self.fence_floor = it; },
            _ => return Ok(false),
        }
        Ok(true)
    }
}

impl Serialize for v1::GetLockRequest {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        { let it = &self.name; map.serialize_entry("name", it)?; }
        map.end()
    }
}

impl<'de> Deserialize<'de> for v1::GetLockRequest {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(MessageVisitor(PhantomData))
    }
}

impl Fields for v1::GetLockRequest {
    fn read<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<bool, A::Error> {
        match name {
            "name" => if let Some(it) = map.next_value()? { self.name = it; },
            _ => return Ok(false),
        }
        Ok(true)
    }
}

impl Serialize for v1::GetLockResponse {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        { let it = &self.mode; map.serialize_entry("mode", &Named(v1::Mode::try_from(*it).ok().map(|it| it.as_str_name()), *it))?; }
        { let it = &self.permits; map.serialize_entry("permits", it)?; }
        { let it = &self.holders; map.serialize_entry("holders", it)?; }
        { let it = &self.holders_total; map.serialize_entry("holders_total", it)?; }
        { let it = &self.waiters; map.serialize_entry("waiters", it)?; }
        { let it = &self.waiters_total; map.serialize_entry("waiters_total", it)?; }
        { let it = &self.delays; map.serialize_entry("delays", it)?; }
        { let it = &self.delays_total; map.serialize_entry("delays_total", it)?; }
        { let it = &self.fence_floor; map.serialize_entry("fence_floor", &Unsigned(*it))?; }
        { let it = &self.in_grace_period; map.serialize_entry("in_grace_period", it)?; }
        { let it = &self.grace_left_ms; map.serialize_entry("grace_left_ms", it)?; }
        map.end()
    }
}

impl<'de> Deserialize<'de> for v1::GetLockResponse {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(MessageVisitor(PhantomData))
    }
}

impl Fields for v1::GetLockResponse {
    fn read<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<bool, A::Error> {
        match name {
            "mode" => if let Some(it) = map.next_value_seed(Choice(|it| v1::Mode::from_str_name(it).map(i32::from)))? { self.mode = it; },
            "permits" => if let Some(Unsigned(it)) = map.next_value()? { self.permits = it; },
            "holders" => if let Some(it) = map.next_value()? { self.holders = it; },
            "holders_total" | "holdersTotal" => if let Some(Unsigned(it)) = map.next_value()? { self.holders_total = it; },
            "waiters" => if let Some(it) = map.next_value()? { self.waiters = it; },
            "waiters_total" | "waitersTotal" => if let Some(Unsigned(it)) = map.next_value()? { self.waiters_total = it; },
            "delays" => if let Some(it) = map.next_value()? { self.delays = it; },
            "delays_total" | "delaysTotal" => if let Some(Unsigned(it)) = map.next_value()? { self.delays_total = it; },
            "fence_floor" | "fenceFloor" => if let Some(Unsigned(it)) = map.next_value()? { self.fence_floor = it; },
            "in_grace_period" | "inGracePeriod" => if let Some(it) = map.next_value()? { self.in_grace_period = it; },
            "grace_left_ms" | "graceLeftMs" => if let Some(Unsigned(it)) = map.next_value()? { self.grace_left_ms = it; },
            _ => return Ok(false),
        }
        Ok(true)
    }
}

impl Serialize for v1::Holder {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        { let it = &self.session_id; map.serialize_entry("session_id", it)?; }
        { let it = &self.request_id; map.serialize_entry("request_id", &Unsigned(*it))?; }
        { let it = &self.client_id; map.serialize_entry("client_id", it)?; }
        { let it = &self.token; map.serialize_entry("token", &Unsigned(*it))?; }
        { let it = &self.fence; map.serialize_entry("fence", &Unsigned(*it))?; }
        { let it = &self.slot; map.serialize_entry("slot", it)?; }
        { let it = &self.value; map.serialize_entry("value", &Base64(it))?; }
        { let it = &self.since_ms; map.serialize_entry("since_ms", &Unsigned(*it))?; }
        { let it = &self.left_ms; map.serialize_entry("left_ms", it)?; }
        { let it = &self.release_requested; map.serialize_entry("release_requested", it)?; }
        { let it = &self.principal; map.serialize_entry("principal", it)?; }
        map.end()
    }
}

impl<'de> Deserialize<'de> for v1::Holder {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(MessageVisitor(PhantomData))
    }
}

impl Fields for v1::Holder {
    fn read<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<bool, A::Error> {
        match name {
            "session_id" | "sessionId" => if let Some(it) = map.next_value()? { self.session_id = it; },
            "request_id" | "requestId" => if let Some(Unsigned(it)) = map.next_value()? { self.request_id = it; },
            "client_id" | "clientId" => if let Some(it) = map.next_value()? { self.client_id = it; },
            "token" => if let Some(Unsigned(it)) = map.next_value()? { self.token = it; },
            "fence" => if let Some(Unsigned(it)) = map.next_value()? { self.fence = it; },
            "slot" => if let Some(Unsigned(it)) = map.next_value()? { self.slot = it; },
            "value" => if let Some(Base64(it)) = map.next_value()? { self.value = it; },
            "since_ms" | "sinceMs" => if let Some(Unsigned(it)) = map.next_value()? { self.since_ms = it; },
            "left_ms" | "leftMs" => if let Some(Unsigned(it)) = map.next_value()? { self.left_ms = it; },
            "release_requested" | "releaseRequested" => if let Some(it) = map.next_value()? { self.release_requested = it; },
            "principal" => if let Some(it) = map.next_value()? { self.principal = it; },
            _ => return Ok(false),
        }
        Ok(true)
    }
}

impl Serialize for v1::Waiter {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        { let it = &self.session_id; map.serialize_entry("session_id", it)?; }
        { let it = &self.request_id; map.serialize_entry("request_id", &Unsigned(*it))?; }
        { let it = &self.client_id; map.serialize_entry("client_id", it)?; }
        { let it = &self.mode; map.serialize_entry("mode", &Named(v1::Mode::try_from(*it).ok().map(|it| it.as_str_name()), *it))?; }
        { let it = &self.permits; map.serialize_entry("permits", it)?; }
        { let it = &self.position; map.serialize_entry("position", it)?; }
        { let it = &self.since_ms; map.serialize_entry("since_ms", &Unsigned(*it))?; }
        { let it = &self.principal; map.serialize_entry("principal", it)?; }
        map.end()
    }
}

impl<'de> Deserialize<'de> for v1::Waiter {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(MessageVisitor(PhantomData))
    }
}

impl Fields for v1::Waiter {
    fn read<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<bool, A::Error> {
        match name {
            "session_id" | "sessionId" => if let Some(it) = map.next_value()? { self.session_id = it; },
            "request_id" | "requestId" => if let Some(Unsigned(it)) = map.next_value()? { self.request_id = it; },
            "client_id" | "clientId" => if let Some(it) = map.next_value()? { self.client_id = it; },
            "mode" => if let Some(it) = map.next_value_seed(Choice(|it| v1::Mode::from_str_name(it).map(i32::from)))? { self.mode = it; },
            "permits" => if let Some(Unsigned(it)) = map.next_value()? { self.permits = it; },
            "position" => if let Some(Unsigned(it)) = map.next_value()? { self.position = it; },
            "since_ms" | "sinceMs" => if let Some(Unsigned(it)) = map.next_value()? { self.since_ms = it; },
            "principal" => if let Some(it) = map.next_value()? { self.principal = it; },
            _ => return Ok(false),
        }
        Ok(true)
    }
}

impl Serialize for v1::Delay {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        { let it = &self.token; map.serialize_entry("token", &Unsigned(*it))?; }
        { let it = &self.slot; map.serialize_entry("slot", it)?; }
        { let it = &self.left_ms; map.serialize_entry("left_ms", it)?; }
        map.end()
    }
}

impl<'de> Deserialize<'de> for v1::Delay {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(MessageVisitor(PhantomData))
    }
}

impl Fields for v1::Delay {
    fn read<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<bool, A::Error> {
        match name {
            "token" => if let Some(Unsigned(it)) = map.next_value()? { self.token = it; },
            "slot" => if let Some(Unsigned(it)) = map.next_value()? { self.slot = it; },
            "left_ms" | "leftMs" => if let Some(Unsigned(it)) = map.next_value()? { self.left_ms = it; },
            _ => return Ok(false),
        }
        Ok(true)
    }
}

impl Serialize for v1::ListLocksRequest {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        { let it = &self.path; map.serialize_entry("path", it)?; }
        { let it = &self.page_token; map.serialize_entry("page_token", it)?; }
        map.end()
    }
}

impl<'de> Deserialize<'de> for v1::ListLocksRequest {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(MessageVisitor(PhantomData))
    }
}

impl Fields for v1::ListLocksRequest {
    fn read<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<bool, A::Error> {
        match name {
            "path" => if let Some(it) = map.next_value()? { self.path = it; },
            "page_token" | "pageToken" => if let Some(it) = map.next_value()? { self.page_token = it; },
            _ => return Ok(false),
        }
        Ok(true)
    }
}

impl Serialize for v1::ListLocksResponse {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        { let it = &self.locks; map.serialize_entry("locks", it)?; }
        { let it = &self.next_page_token; map.serialize_entry("next_page_token", it)?; }
        map.end()
    }
}

impl<'de> Deserialize<'de> for v1::ListLocksResponse {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(MessageVisitor(PhantomData))
    }
}

impl Fields for v1::ListLocksResponse {
    fn read<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<bool, A::Error> {
        match name {
            "locks" => if let Some(it) = map.next_value()? { self.locks = it; },
            "next_page_token" | "nextPageToken" => if let Some(it) = map.next_value()? { self.next_page_token = it; },
            _ => return Ok(false),
        }
        Ok(true)
    }
}

impl Serialize for v1::Lock {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        { let it = &self.name; map.serialize_entry("name", it)?; }
        { let it = &self.mode; map.serialize_entry("mode", &Named(v1::Mode::try_from(*it).ok().map(|it| it.as_str_name()), *it))?; }
        { let it = &self.permits; map.serialize_entry("permits", it)?; }
        { let it = &self.holders_total; map.serialize_entry("holders_total", it)?; }
        { let it = &self.waiters_total; map.serialize_entry("waiters_total", it)?; }
        { let it = &self.delays_total; map.serialize_entry("delays_total", it)?; }
        { let it = &self.client_id; map.serialize_entry("client_id", it)?; }
        { let it = &self.token; map.serialize_entry("token", &Unsigned(*it))?; }
        { let it = &self.since_ms; map.serialize_entry("since_ms", &Unsigned(*it))?; }
        { let it = &self.principal; map.serialize_entry("principal", it)?; }
        map.end()
    }
}

impl<'de> Deserialize<'de> for v1::Lock {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(MessageVisitor(PhantomData))
    }
}

impl Fields for v1::Lock {
    fn read<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<bool, A::Error> {
        match name {
            "name" => if let Some(it) = map.next_value()? { self.name = it; },
            "mode" => if let Some(it) = map.next_value_seed(Choice(|it| v1::Mode::from_str_name(it).map(i32::from)))? { self.mode = it; },
            "permits" => if let Some(Unsigned(it)) = map.next_value()? { self.permits = it; },
            "holders_total" | "holdersTotal" => if let Some(Unsigned(it)) = map.next_value()? { self.holders_total = it; },
            "waiters_total" | "waitersTotal" => if let Some(Unsigned(it)) = map.next_value()? { self.waiters_total = it; },
            "delays_total" | "delaysTotal" => if let Some(Unsigned(it)) = map.next_value()? { self.delays_total = it; },
            "client_id" | "clientId" => if let Some(it) = map.next_value()? { self.client_id = it; },
            "token" => if let Some(Unsigned(it)) = map.next_value()? { self.token = it; },
            "since_ms" | "sinceMs" => if let Some(Unsigned(it)) = map.next_value()? { self.since_ms = it; },
            "principal" => if let Some(it) = map.next_value()? { self.principal = it; },
            _ => return Ok(false),
        }
        Ok(true)
    }
}

impl Serialize for v1::WatchRequest {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        { let it = &self.name; map.serialize_entry("name", it)?; }
        { let it = &self.prefix; map.serialize_entry("prefix", it)?; }
        { let it = &self.cursor; map.serialize_entry("cursor", it)?; }
        map.end()
    }
}

impl<'de> Deserialize<'de> for v1::WatchRequest {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(MessageVisitor(PhantomData))
    }
}

impl Fields for v1::WatchRequest {
    fn read<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<bool, A::Error> {
        match name {
            "name" => if let Some(it) = map.next_value()? { self.name = it; },
            "prefix" => if let Some(it) = map.next_value()? { self.prefix = it; },
            "cursor" => if let Some(it) = map.next_value()? { self.cursor = it; },
            _ => return Ok(false),
        }
        Ok(true)
    }
}

impl Serialize for v1::WatchResponse {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        { let it = &self.resync; map.serialize_entry("resync", it)?; }
        { let it = &self.changes; map.serialize_entry("changes", it)?; }
        { let it = &self.cursor; map.serialize_entry("cursor", it)?; }
        map.end()
    }
}

impl<'de> Deserialize<'de> for v1::WatchResponse {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(MessageVisitor(PhantomData))
    }
}

impl Fields for v1::WatchResponse {
    fn read<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<bool, A::Error> {
        match name {
            "resync" => if let Some(it) = map.next_value()? { self.resync = it; },
            "changes" => if let Some(it) = map.next_value()? { self.changes = it; },
            "cursor" => if let Some(it) = map.next_value()? { self.cursor = it; },
            _ => return Ok(false),
        }
        Ok(true)
    }
}

impl Serialize for v1::Change {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        { let it = &self.name; map.serialize_entry("name", it)?; }
        if let Some(it) = &self.held { map.serialize_entry("held", it)?; }
        if let Some(it) = &self.ended { map.serialize_entry("ended", it)?; }
        map.end()
    }
}

impl<'de> Deserialize<'de> for v1::Change {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(MessageVisitor(PhantomData))
    }
}

impl Fields for v1::Change {
    fn read<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<bool, A::Error> {
        match name {
            "name" => if let Some(it) = map.next_value()? { self.name = it; },
            "held" => if let Some(it) = map.next_value()? { self.held = Some(it); },
            "ended" => if let Some(it) = map.next_value()? { self.ended = Some(it); },
            _ => return Ok(false),
        }
        Ok(true)
    }
}

impl Serialize for v1::Ended {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        { let it = &self.session_id; map.serialize_entry("session_id", it)?; }
        { let it = &self.request_id; map.serialize_entry("request_id", &Unsigned(*it))?; }
        { let it = &self.token; map.serialize_entry("token", &Unsigned(*it))?; }
        { let it = &self.reason; map.serialize_entry("reason", &Named(v1::EndReason::try_from(*it).ok().map(|it| it.as_str_name()), *it))?; }
        { let it = &self.delay_ms; map.serialize_entry("delay_ms", it)?; }
        map.end()
    }
}

impl<'de> Deserialize<'de> for v1::Ended {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(MessageVisitor(PhantomData))
    }
}

impl Fields for v1::Ended {
    fn read<'de, A: MapAccess<'de>>(&mut self, name: &str, map: &mut A) -> Result<bool, A::Error> {
        match name {
            "session_id" | "sessionId" => if let Some(it) = map.next_value()? { self.session_id = it; },
            "request_id" | "requestId" => if let Some(Unsigned(it)) = map.next_value()? { self.request_id = it; },
            "token" => if let Some(Unsigned(it)) = map.next_value()? { self.token = it; },
            "reason" => if let Some(it) = map.next_value_seed(Choice(|it| v1::EndReason::from_str_name(it).map(i32::from)))? { self.reason = it; },
            "delay_ms" | "delayMs" => if let Some(Unsigned(it)) = map.next_value()? { self.delay_ms = it; },
            _ => return Ok(false),
        }
        Ok(true)
    }
}
