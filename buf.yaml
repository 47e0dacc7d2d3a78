version: v2
modules:
  - path: proto
lint:
  use: [STANDARD]
  # Released names cannot change. These exceptions apply to all RPCs, so that new RPCs follow the existing convention: an RPC
  # returns the resource that it acts on, and several RPCs can share a response type.
  except:
    - RPC_REQUEST_RESPONSE_UNIQUE
    - RPC_RESPONSE_STANDARD_NAME
  ignore_only:
    SERVICE_SUFFIX: [proto/hafleet/v1]
    DIRECTORY_SAME_PACKAGE: [proto/hafleet/v1]
    PACKAGE_DIRECTORY_MATCH: [proto/hafleet/v1/join.proto]
    RPC_REQUEST_STANDARD_NAME: [proto/hafleet/v1/peer.proto]
breaking:
  use: [WIRE_JSON]
