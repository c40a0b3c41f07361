openapi: 3.1.0
info:
  title: distorch
  version: "1"
  summary: One model across mixed machines, over HTTPS.
  description: |
    HTTP/1.1 over TLS on the coordinator's port. The server's certificate is of the
    cluster's CA, which the connection line of `distorch token create --client NAME`
    carries beside the addresses and the secret; its name is `coordinator.distorch`.
    Bodies are JSON or safetensors and have a Content-Length. Errors are JSON of the
    schema Error, whose code has one status each. A request that the server cannot
    answer for reasons of its own gets 500 with code `internal`.
  license:
    name: Apache-2.0
    identifier: Apache-2.0
servers:
  - url: https://coordinator.distorch:7801
security:
  - token: []
paths:
  /healthz:
    get:
      summary: Whether the coordinator answers.
      security: []
      responses:
        "200":
          description: It does.
          content:
            application/json:
              schema: {type: object, required: [status], properties: {status: {const: ok}}, additionalProperties: false}
  /v1:
    get:
      summary: The cluster, the token's client, and the limits.
      responses:
        "200":
          description: What answers here.
          content: {application/json: {schema: {$ref: "#/components/schemas/About"}}}
        "401": {$ref: "#/components/responses/Unauthenticated"}
  /v1/openapi.yaml:
    get:
      summary: This file.
      responses:
        "200":
          description: OpenAPI 3.1.
          content: {application/yaml: {}}
        "401": {$ref: "#/components/responses/Unauthenticated"}
  /v1/nodes:
    get:
      summary: The nodes and their devices. Scope run.
      responses:
        "200":
          description: By name.
          content:
            application/json:
              schema: {type: object, required: [nodes], properties: {nodes: {type: array, items: {$ref: "#/components/schemas/Node"}}}, additionalProperties: false}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
  /v1/nodes/{name}:
    parameters:
      - {$ref: "#/components/parameters/Name"}
    delete:
      summary: An operator's; `distorch nodes remove NAME` where the coordinator runs.
      responses:
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
  /v1/models:
    get:
      summary: The checkpoints and LoRA files that the nodes have. Scope run.
      responses:
        "200":
          description: By name.
          content:
            application/json:
              schema: {type: object, required: [models], properties: {models: {type: array, items: {$ref: "#/components/schemas/Model"}}}, additionalProperties: false}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
  /v1/models/{model}:
    parameters:
      - name: model
        in: path
        required: true
        description: Its id, its name, or its file's name without the ending.
        schema: {type: string}
    get:
      summary: Everything that a program needs to stand for a model. Scope run.
      responses:
        "200":
          description: The model.
          content: {application/json: {schema: {$ref: "#/components/schemas/FullModel"}}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NotFound"}
  /v1/models/{model}/check:
    post:
      summary: Have the nodes look at a model's files, and say which weights its name means now. Scope run.
      parameters:
        - {name: model, in: path, required: true, description: Its id or name., schema: {type: string}}
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              additionalProperties: false
              properties:
                version: {type: string, description: of an earlier answer}
      responses:
        "200":
          description: The model. While its file is being written, the answer is 409.
          content:
            application/json:
              schema:
                type: object
                required: [id, version, changed, warning]
                additionalProperties: false
                properties:
                  id: {type: string}
                  version: {type: string, description: "Opaque. It also covers the other model of a pair, and may change while the weights stay."}
                  changed: {type: boolean, description: the weights differ from those of the version that was sent}
                  warning: {type: string, description: names copies of the file that differ; or empty}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NotFound"}
        "408": {$ref: "#/components/responses/Timeout"}
        "409": {$ref: "#/components/responses/Conflict"}
        "413": {$ref: "#/components/responses/TooLarge"}
  /v1/plan:
    post:
      summary: What a deployment would look like; changes nothing. Scope run.
      parameters:
        - {name: deployment, in: query, description: "One that there is and whose place it would take, with its memory.", schema: {type: string}}
      requestBody: {$ref: "#/components/requestBodies/Spec"}
      responses:
        "200":
          description: The plan, or why there is none.
          content: {application/json: {schema: {$ref: "#/components/schemas/Plan"}}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NotFound"}
        "408": {$ref: "#/components/responses/Timeout"}
        "413": {$ref: "#/components/responses/TooLarge"}
  /v1/deployments:
    get:
      summary: The deployments. Scope run.
      responses:
        "200":
          description: By name.
          content:
            application/json:
              schema: {type: object, required: [deployments], properties: {deployments: {type: array, items: {$ref: "#/components/schemas/Deployment"}}}, additionalProperties: false}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
    post:
      summary: Find or make a deployment that takes a run's request. Clients with the same model and settings share one. Scope deploy.
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [name, spec]
              additionalProperties: false
              properties:
                name: {type: string, description: of the deployment if there is none to share}
                run: {type: string, maxLength: 64, description: the run that is about to begin or to go on; the deployment does not change under it}
                version: {type: string, description: "of the model's check; if its file was replaced since, the answer is 409"}
                file: {type: string, description: "the name by which the user chose the model; if plans would use another file with the same id, the answer is 409"}
                spec: {$ref: "#/components/schemas/Spec"}
                also:
                  type: array
                  maxItems: 256
                  description: further workloads that it has to take
                  items: {type: object, additionalProperties: {type: integer}}
      responses:
        "200":
          description: The deployment, which may not be ready yet. While it would have to change under another run, the answer is 429.
          content: {application/json: {schema: {$ref: "#/components/schemas/Deployment"}}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NotFound"}
        "408": {$ref: "#/components/responses/Timeout"}
        "409": {$ref: "#/components/responses/Conflict"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "429": {$ref: "#/components/responses/Busy"}
  /v1/deployments/{name}:
    parameters:
      - {$ref: "#/components/parameters/Name"}
    get:
      summary: One deployment; with wait, when it is ready or cannot become so by itself. Scope run.
      parameters:
        - name: wait
          in: query
          description: How long at most, such as 30s; up to 60s. An evicted deployment is loaded, and reserved for the next run.
          schema: {type: string}
      responses:
        "200":
          description: The deployment.
          content: {application/json: {schema: {$ref: "#/components/schemas/Deployment"}}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NotFound"}
    put:
      summary: Make or change a deployment. The same spec again changes nothing. Scope deploy; one that an operator made is an operator's.
      requestBody: {$ref: "#/components/requestBodies/Spec"}
      responses:
        "200":
          description: The deployment as it is now.
          content: {application/json: {schema: {$ref: "#/components/schemas/Deployment"}}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NotFound"}
        "408": {$ref: "#/components/responses/Timeout"}
        "409": {$ref: "#/components/responses/Conflict"}
        "413": {$ref: "#/components/responses/TooLarge"}
    delete:
      summary: Remove a deployment. Scope deploy; one that an operator made is an operator's.
      responses:
        "200":
          description: It is removed; the nodes free its memory.
          content:
            application/json:
              schema: {type: object, required: [removed], properties: {removed: {type: string}}, additionalProperties: false}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NotFound"}
  /v1/blobs/{sha256}:
    parameters:
      - name: sha256
        in: path
        required: true
        schema: {$ref: "#/components/schemas/Digest"}
    put:
      summary: Keep a safetensors file (conditioning, or a LoRA) under its SHA-256 until others need the room. Scope run.
      requestBody:
        required: true
        content: {application/octet-stream: {}}
      responses:
        "200":
          description: It was here already.
          content: {application/json: {schema: {$ref: "#/components/schemas/Blob"}}}
        "201":
          description: It is kept.
          content: {application/json: {schema: {$ref: "#/components/schemas/Blob"}}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "408": {$ref: "#/components/responses/Timeout"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "429": {$ref: "#/components/responses/Busy"}
        "503": {$ref: "#/components/responses/Unavailable"}
    head:
      summary: Whether a blob is kept. Scope run.
      responses:
        "200": {description: It is; Content-Length says how long it is.}
        "400": {description: The name is no SHA-256.}
        "401": {description: The request has no token that works.}
        "403": {description: The token has no scope run.}
        "404": {description: "It is not, or was dropped."}
  /v1/deployments/{name}/forward:
    parameters:
      - {$ref: "#/components/parameters/Name"}
    post:
      summary: One forward of a deployment. Scope run.
      description: |
        A safetensors file. Tensors: x [1,C,H,W], of videos [1,C,T,H,W] (F32, BF16 or
        F16; concatenated channels behind the latent's), x.1 and on for latents that are
        sampled with it, timestep (F32), [1] or one for each frame or token where the
        model takes that, and what the model takes besides (`inputs` and `step_inputs`
        of GET /v1/models/{model}) and the conditioning's blob has not, in F32, BF16 or
        F16. `__metadata__`, all strings: run (the client's own name of the picture), id
        (of this forward, for its cancellation), step, branch (0 cond, 1 uncond),
        conditioning (SHA-256 of a blob), loras (JSON of the schema LoRAUses), dims (JSON
        of whole numbers that no shape tells, such as ref_method), reference_method (one of
        ComfyUI's names, in place of ref_method), deadline_ms,
        failover_numerics (any; same: only answers in the numerics that the run began
        with, for which it waits), class (as an earlier answer of the run said it). Equal
        requests have equal answers: a forward may be sent again. Closing the connection
        cancels it.
      requestBody:
        required: true
        content: {application/octet-stream: {}}
      responses:
        "200":
          description: |
            A safetensors file with the tensor out in x's dtype and, as
            `__metadata__`, timing (JSON of the schema Timing), forecast (JSON of
            the schema Forecast), shares (JSON: node_name, node_id and share of the blocks
            for each node that computed), speedup (JSON or null: whether the model fits on
            a single node, the best one's node_name, and how many times as fast as it the
            plan is forecast to be for one forward and for a pair), numerics (the sentence), class (of the numerics that
            the run began with), epoch, attempt (2 and more: a node was lost or the
            plan changed, and the forward was repeated), and delay (why it took longer, for
            people; empty where it did not).
          content: {application/octet-stream: {}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NotFound"}
        "408": {$ref: "#/components/responses/Timeout"}
        "409": {$ref: "#/components/responses/Conflict"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "429": {$ref: "#/components/responses/Busy"}
        "499": {$ref: "#/components/responses/Canceled"}
        "503": {$ref: "#/components/responses/Unavailable"}
        "504": {$ref: "#/components/responses/Deadline"}
  /v1/forwards/{id}/cancel:
    parameters:
      - name: id
        in: path
        required: true
        description: The id in the forward's metadata.
        schema: {type: string}
    post:
      summary: Cancel a forward of this client, which is then answered with 499. Scope run.
      responses:
        "200":
          description: It is canceled.
          content:
            application/json:
              schema: {type: object, required: [canceled], properties: {canceled: {type: string}}, additionalProperties: false}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NotFound"}
  /v1/runs/{run}:
    parameters:
      - name: run
        in: path
        required: true
        schema: {type: string}
    delete:
      summary: End a run of this client early. Runs that are idle end by themselves. Scope run.
      responses:
        "200":
          description: It has ended.
          content:
            application/json:
              schema: {type: object, required: [ended], properties: {ended: {type: string}}, additionalProperties: false}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NotFound"}
  /v1/free:
    post:
      summary: Evict the deployments that clients made, as ComfyUI's POST /free does. Scope run.
      requestBody:
        required: false
        description: Without a body, unload_models is true.
        content:
          application/json:
            schema:
              type: object
              additionalProperties: false
              properties:
                unload_models: {type: boolean, description: evict from the GPUs}
                free_memory: {type: boolean, description: evict from the GPUs and from RAM}
      responses:
        "200":
          description: The idle deployments have released their GPU memory, or 30 s have passed.
          content:
            application/json:
              schema:
                type: object
                required: [freed, deferred]
                additionalProperties: false
                properties:
                  freed: {type: array, items: {type: string}}
                  deferred: {type: array, items: {type: string}, description: in use; evicted when their runs have ended}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "408": {$ref: "#/components/responses/Timeout"}
        "413": {$ref: "#/components/responses/TooLarge"}
  /v1/lend:
    post:
      summary: Have a node leave memory of a device to other programs, or take it back. Scope lend.
      requestBody:
        required: true
        content: {application/json: {schema: {$ref: "#/components/schemas/Lend"}}}
      responses:
        "200":
          description: What is lent now.
          content: {application/json: {schema: {$ref: "#/components/schemas/Lent"}}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NotFound"}
        "408": {$ref: "#/components/responses/Timeout"}
        "413": {$ref: "#/components/responses/TooLarge"}
  /v1/tokens:
    get:
      summary: An operator's; `distorch token list` where the coordinator runs.
      responses:
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
    post:
      summary: An operator's; `distorch token create --client NAME` where the coordinator runs.
      responses:
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
  /v1/tokens/{name}:
    parameters:
      - {$ref: "#/components/parameters/Name"}
    delete:
      summary: An operator's; `distorch token revoke NAME` where the coordinator runs.
      responses:
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
components:
  securitySchemes:
    token:
      type: http
      scheme: bearer
      description: The secret of a connection line.
  parameters:
    Name:
      name: name
      in: path
      required: true
      schema: {type: string}
  requestBodies:
    Spec:
      required: true
      content: {application/json: {schema: {$ref: "#/components/schemas/Spec"}}}
  responses:
    BadRequest: {description: The request can never be met as it is., content: {application/json: {schema: {$ref: "#/components/schemas/Error"}}}}
    Unauthenticated: {description: The request has no token that works., content: {application/json: {schema: {$ref: "#/components/schemas/Error"}}}}
    Forbidden: {description: "The token lacks the scope, or the call is an operator's.", content: {application/json: {schema: {$ref: "#/components/schemas/Error"}}}}
    NotFound: {description: There is no such thing here., content: {application/json: {schema: {$ref: "#/components/schemas/Error"}}}}
    Timeout: {description: The body did not come in time., content: {application/json: {schema: {$ref: "#/components/schemas/Error"}}}}
    Conflict: {description: "It cannot be as things are; with code missing_blobs, details.missing lists the blobs to send.", content: {application/json: {schema: {$ref: "#/components/schemas/Error"}}}}
    TooLarge: {description: It is over a limit of GET /v1., content: {application/json: {schema: {$ref: "#/components/schemas/Error"}}}}
    Busy: {description: Too much is under way; send it again., content: {application/json: {schema: {$ref: "#/components/schemas/Error"}}}}
    Canceled: {description: The client canceled it., content: {application/json: {schema: {$ref: "#/components/schemas/Error"}}}}
    Unavailable: {description: A node or the deployment is not there., content: {application/json: {schema: {$ref: "#/components/schemas/Error"}}}}
    Deadline: {description: It was not done within the forward's deadline., content: {application/json: {schema: {$ref: "#/components/schemas/Error"}}}}
  schemas:
    Digest: {type: string, pattern: "^[0-9a-f]{64}$"}
    Scope: {enum: [run, deploy, lend]}
    Error:
      type: object
      required: [error]
      additionalProperties: false
      properties:
        error:
          type: object
          required: [code, message]
          additionalProperties: false
          properties:
            code: {enum: [bad_request, unauthenticated, forbidden, not_found, timeout, conflict, missing_blobs, too_large, canceled, busy, unavailable, deadline, internal]}
            message: {type: string, minLength: 1}
            details: {type: object}
    About:
      type: object
      required: [version, protocol, cluster, client, limits]
      additionalProperties: false
      properties:
        version: {type: string}
        protocol: {const: 1}
        cluster: {type: string}
        client:
          type: object
          required: [name, scopes, expires]
          additionalProperties: false
          properties:
            name: {type: string}
            scopes: {type: array, items: {$ref: "#/components/schemas/Scope"}}
            expires: {type: string, format: date-time}
        limits:
          type: object
          required: [forward_bytes, blob_bytes, store_bytes, memory_bytes, forwards, runs, connections]
          additionalProperties: false
          properties:
            forward_bytes: {type: integer, description: of a forward's body}
            blob_bytes: {type: integer, description: of one blob}
            store_bytes: {type: integer, description: of all blobs; the least recently used are dropped}
            memory_bytes: {type: integer, description: of all bodies at one time}
            forwards: {type: integer, description: at one time; a client's is half of it}
            runs: {type: integer, description: open at one time; the one that was idle longest makes place}
            connections: {type: integer, description: at one time; from one address a quarter of it}
    Node:
      type: object
      required: [name, id, node_name, node_id, address, state, devices, models]
      additionalProperties: false
      properties:
        name: {type: string}
        id: {type: string}
        node_name: {type: string, description: "the same as name, as all answers call it"}
        node_id: {type: string, description: "the same as id, as all answers call it"}
        address: {type: string}
        state: {const: ready}
        models: {type: array, items: {type: string}}
        devices:
          type: array
          items:
            type: object
            required: [name, kind, model, memory, free, class]
            additionalProperties: false
            properties:
              name: {type: string}
              kind: {type: string}
              model: {type: string}
              memory: {type: integer, description: bytes that distorch may use}
              free: {type: integer, description: of these what no plan counts on}
              class: {type: array, items: {type: string}, description: numerics classes}
              lost: {type: string, description: why it is not used any more}
    Model:
      type: object
      required: [id, name, architecture, variant, bytes, blocks, dtype, problem, holders]
      properties:
        id: {type: string}
        name: {type: string, description: "the file's, with folders where files of one name differ"}
        architecture: {type: string}
        variant: {type: string}
        bytes: {type: integer}
        blocks: {type: integer}
        dtype: {type: string, description: that it computes in unless a deployment says otherwise}
        problem: {type: string, description: why no deployment can have it; empty if one can}
        holders: {type: array, items: {type: string}}
    FullModel:
      allOf: [{$ref: "#/components/schemas/Model"}]
      type: object
      required: [parameters, latent, reference_methods, references_asked, other_reference_method, unsupported_reference_methods, any_pooled, connected_text_width, unread, prepares, unpadded, unet_config, inputs, step_inputs, tensors]
      unevaluatedProperties: false
      properties:
        parameters: {type: object, description: the architecture's hyper-parameters}
        latent:
          type: [object, "null"]
          description: "x is (z - shift)·scale of a VAE's latent z, or (z - mean)/deviation of its channel"
          required: [channels, scale, shift, pixels]
          additionalProperties: false
          properties: {channels: {type: integer}, scale: {type: number}, shift: {type: number}, pixels: {type: integer, description: "of a cell, in each direction"}, frames: {type: integer, description: "of a cell, where x is [1,C,T,H,W]; the first frame is a cell alone"}, means: {type: array, items: {type: number}}, deviations: {type: array, items: {type: number}}}
        reference_methods: {type: array, items: {type: string}, description: "how reference latents may be placed: dims say ref_method, the place in this list"}
        references_asked: {type: boolean, description: "whether ComfyUI's own model makes no use of reference latents unless a method is named"}
        other_reference_method: {type: string, description: "the method that is used for a name that is not in reference_methods; empty if such names are refused"}
        unsupported_reference_methods: {type: array, items: {type: string}, description: "methods that ComfyUI implements for this model and the cluster refuses"}
        any_pooled: {type: boolean, description: "whether y may be wider than the model takes it, and is sent as zeros if the text encoder returns none"}
        connected_text_width: {type: integer, description: "the width of text that has passed the family's text connectors, or 0 if it has none; such text goes into connected_context if the model has that input, and into context otherwise"}
        unread: {type: array, items: {type: string}, description: "inputs that ComfyUI gives such a model, which makes no use of them"}
        prepares: {type: array, items: {type: string}, description: "methods of ComfyUI's class of the model that make its text ready: the cluster does that, so a client's hand the text on"}
        unpadded: {type: boolean, description: "whether the text comes without the rows that ComfyUI's attention_mask tells to be padding"}
        unet_config: {type: object, additionalProperties: {type: integer}, description: "what ComfyUI's detection may take for granted of the family, as this model has it"}
        pair:
          type: object
          description: "two models of which one is used at a time, found by the names of their files: ids"
          required: [first, second]
          additionalProperties: false
          properties: {first: {type: string, description: for the higher noise levels}, second: {type: string}}
        inputs:
          type: array
          items:
            type: object
            required: [name, dims, words, units, dtype]
            additionalProperties: false
            properties: {name: {type: string}, dims: {type: array, items: {type: string}}, words: {type: array, items: {type: string}, description: "of a workload, that each dimension tells; empty for none"}, units: {type: array, items: {type: integer}, description: "a word is its dimension times this"}, dtype: {const: F32}}
        step_inputs: {type: array, items: {type: string}, description: "what a client sends with every forward beside x and timestep, where it has it, by the names of ComfyUI's conditions and transformer_options; a name stands for those too that have it before a dot"}
        tensors:
          type: array
          items:
            type: object
            required: [name, shape, dtype]
            additionalProperties: false
            properties: {name: {type: string}, shape: {type: array, items: {type: integer}}, dtype: {type: string}}
    Spec:
      type: object
      required: [model, workload]
      additionalProperties: false
      properties:
        model: {type: string, description: id or name}
        workload:
          type: object
          description: "The largest request: words of the model's dimensions (width, height, text_tokens, batch, ref0_width, attention_mask, ...) and in_flight."
          additionalProperties: {type: integer}
        dtype: {enum: ["", f32, bf16]}
        virtual_vram: {type: integer, minimum: 0, description: bytes of the blocks that rest off the compute devices}
        allocation: {type: string}
        compat: {enum: ["", distorch2]}
        fit: {enum: ["", fallback, strict]}
        storage: {enum: ["", fp8]}
        compute: {enum: ["", int8]}
        rebalance: {enum: ["", never, idle, live], description: "when a faster plan takes the place of one that works: idle, while nobody uses it; live, also between two steps; empty: idle, if pictures keep their bits"}
        numerics: {enum: ["", any, one], description: "which bits a picture may have: any, nodes may share tokens, too, that give them other bits than one device; one, all blocks have one numerics class; empty: a plan gives the same bits each time"}
        split: {enum: ["", layers, tokens, tensor, sums], description: "what may be cut: layers, so that each device has blocks of its own; tokens, so that nodes share each block; tensor, so that devices, of one node or of several, share the weights of each block; sums, so that they may also add parts of sums, which changes the bits; empty: what is faster with the same bits"}
        kv: {enum: ["", int8], description: "int8: nodes that share tokens give each other K and V in 8 bits, which is half as much to send and changes values; empty: as they are"}
        objective: {type: string, pattern: "^(|latency|pair|throughput|batch=[0-9]+)$", description: "what is to be fast: one forward, the two of a step with guidance, a queue, or N pictures at once; empty: a step of the model as it is commonly used"}
        reserve: {type: integer, minimum: 0, description: bytes kept free on every device}
        excludes: {type: array, items: {type: string}}
        loras:
          type: array
          description: files of the nodes; those that a client brings go with its forwards
          items:
            type: object
            additionalProperties: false
            properties: {id: {type: string}, name: {type: string}, mode: {enum: ["", add, merge]}, strength: {type: number}}
        with: {type: string, description: "of a pair, such as WAN 2.2's: the model for the lower noise levels, by id or name"}
    Forecast:
      type: [object, "null"]
      description: "Fields that end in _s are older names. step_s is forward_seconds."
      required: [step_seconds, pair_seconds, compute_seconds, expand_seconds, hop_seconds, waiting_seconds, load_seconds, forward_seconds, step_s, pair_s, compute_s, expand_s, hop_s, waiting_s, load_s]
      additionalProperties: false
      properties:
        step_seconds: {type: number, description: what the deployment's objective makes small}
        pair_seconds: {type: number, description: "cond and uncond, both in flight"}
        compute_seconds: {type: number}
        expand_seconds: {type: number, description: "of stored weights, not hidden behind compute"}
        hop_seconds: {type: number}
        waiting_seconds: {type: number}
        load_seconds: {type: number}
        switch_seconds: {type: number, description: until it can compute when the other model of a pair did}
        forward_seconds: {type: number, description: of one forward alone}
        step_s: {type: number}
        pair_s: {type: number}
        compute_s: {type: number}
        expand_s: {type: number}
        hop_s: {type: number}
        waiting_s: {type: number}
        load_s: {type: number}
        switch_s: {type: number}
    Plan:
      type: object
      required: [feasible, message, text, forecast, numerics, report]
      additionalProperties: false
      properties:
        feasible: {type: boolean}
        message: {type: string}
        text: {type: string}
        forecast: {$ref: "#/components/schemas/Forecast"}
        numerics: {type: string}
        report: {type: [object, "null"], description: of docs/schema/plan.schema.json}
    Seat:
      description: What every answer says of a device that runs a stage, or shares one.
      type: object
      required: [node, node_name, node_id, device, numerics_class, slots, ring, compute_seconds, expand_seconds, stream_seconds, load_seconds, peak_bytes, address]
      properties:
        node: {type: string, description: its name}
        node_name: {type: string}
        node_id: {type: string}
        device: {type: string}
        numerics_class: {type: string}
        slots: {type: integer, description: staging buffers for expansion}
        ring: {type: integer, description: staging buffers for blocks that rest elsewhere}
        compute_seconds: {type: number, description: per forward}
        expand_seconds: {type: number, description: "of stored weights, not hidden behind compute"}
        stream_seconds: {type: number, description: "copies of weights per forward, hidden or not"}
        load_seconds: {type: number, description: 0 where a rate is not known}
        peak_bytes: {type: integer}
        address: {type: string}
    Tier:
      type: object
      required: [tier, first_block, blocks, bytes]
      additionalProperties: false
      properties:
        tier: {enum: [device, donor, ram, remote, disk]}
        where: {type: string, description: "the device, or the other node"}
        node_name: {type: string, description: of the other node}
        node_id: {type: string}
        first_block: {type: integer}
        blocks: {type: integer}
        bytes: {type: integer}
        compressed: {type: boolean}
    Member:
      allOf: [{$ref: "#/components/schemas/Seat"}]
      type: object
      required: [share]
      unevaluatedProperties: false
      properties:
        share: {type: number, description: "of the tokens, as planned; of the weights where split is tensor"}
        heads_share: {type: number, description: "part of the attention, where exchange is heads"}
        without: {type: array, description: streams of tokens that it has no weights for, items: {type: string}}
        tiers: {type: array, description: of its own blocks, items: {$ref: "#/components/schemas/Tier"}}
    Stage:
      allOf: [{$ref: "#/components/schemas/Seat"}]
      type: object
      required: [class, pipeline, first_block, blocks, head, tail, stored, stall_seconds, hop_seconds, host_peak_bytes, tiers]
      unevaluatedProperties: false
      properties:
        class: {type: string, description: older than numerics_class}
        pipeline: {type: integer, description: "of the plan's, from 0: each has the whole model"}
        first_block: {type: integer}
        blocks: {type: integer}
        head: {type: boolean}
        tail: {type: boolean}
        stored: {type: boolean, description: weights rest as the file has them}
        stall_seconds: {type: number, description: the part of stream_seconds that compute does not hide}
        hop_seconds: {type: number, description: to the next stage or the endpoint}
        host_peak_bytes: {type: integer, description: "of RAM, beside a device with memory of its own"}
        kept_bytes: {type: integer, description: "of the device, over the steps of runs, where nobody else needs them"}
        storage: {type: string}
        split: {type: string, description: what members share}
        exchange: {type: string, description: what members give each other}
        kv: {type: string, description: "int8: they give each other K and V in 8 bits"}
        members: {type: array, description: "devices that share each of its blocks, the stage's own first", items: {$ref: "#/components/schemas/Member"}}
        ranks:
          type: array
          description: "devices of its node that share its weights, its own first"
          items:
            type: object
            required: [device, share, peak_bytes]
            additionalProperties: false
            properties:
              device: {type: string}
              share: {type: number, description: of the weights}
              peak_bytes: {type: integer}
        sums: {type: boolean, description: ranks add parts of sums}
        tiers:
          type: array
          description: where blocks rest that do not rest on its device
          items: {$ref: "#/components/schemas/Tier"}
    Deployment:
      type: object
      required: [name, state, message, client, epoch, generation, spec, plan, forecast, numerics, loras, loaded_bytes, total_bytes]
      additionalProperties: false
      properties:
        name: {type: string}
        state: {enum: [placing, loading, ready, failed, infeasible, evicted, waiting]}
        location: {enum: [gpu, ram, unloaded], description: of a deployment that a client made}
        message: {type: string}
        client: {type: string, description: that made it; empty, an operator}
        epoch: {type: integer}
        generation: {type: integer}
        spec: {$ref: "#/components/schemas/Spec"}
        model_id: {type: string}
        content: {type: string, description: "hash of the model's file; empty if it was not known when it was placed"}
        replaced: {type: boolean, description: one of its files was replaced after it was deployed}
        plan:
          type: array
          description: in the words of `distorch status -o json`
          items:
            allOf: [{$ref: "#/components/schemas/Stage"}]
            type: object
            properties:
              node: {type: string}
              class: {type: string}
              device: {type: string}
              first_block: {type: integer}
              blocks: {type: integer}
              peak_bytes: {type: integer}
        forecast: {$ref: "#/components/schemas/Forecast"}
        numerics: {type: string}
        loras:
          type: array
          items:
            type: object
            required: [id, name, mode, strength, layers, notes]
            additionalProperties: false
            properties:
              id: {type: string}
              name: {type: string}
              mode: {type: string}
              strength: {type: number}
              layers: {type: integer}
              notes: {type: array, items: {type: string}}
        loaded_bytes: {type: integer}
        total_bytes: {type: integer}
        second: {type: string, description: "of a pair: the deployment of its second model, which comes and goes with this one"}
        first: {type: string, description: "of that one: this one"}
        quarantines:
          type: array
          description: nodes that are excluded from its plans for a limited time; absent if there are none
          items:
            type: object
            required: [node, node_name, node_id, kind, reason, retry_seconds, retry_at]
            additionalProperties: false
            properties:
              node: {type: string}
              node_name: {type: string}
              node_id: {type: string}
              kind: {enum: [unreachable, link, copy, load, donor, flapping]}
              reason: {type: string}
              retry_seconds: {type: number, description: until the next try; it is earlier if the cause is known to be over}
              retry_at: {type: string, description: "the same as a time, in RFC 3339"}
        former:
          type: object
          description: the plan that it had before a failure or a drain, and returns to; absent if it has that plan
          required: [step_seconds, nodes, text]
          additionalProperties: false
          properties: {step_seconds: {type: number}, nodes: {type: array, items: {type: string}}, text: {type: string, description: says what the return waits for}}
    Blob:
      type: object
      required: [sha256, bytes]
      additionalProperties: false
      properties: {sha256: {$ref: "#/components/schemas/Digest"}, bytes: {type: integer}}
    LoRAUses:
      type: array
      maxItems: 32
      items:
        type: object
        required: [digest, strength]
        additionalProperties: false
        properties: {digest: {$ref: "#/components/schemas/Digest"}, strength: {type: number}}
    Timing:
      type: object
      description: Fields that end in _s are older names.
      required: [total_seconds, forward_seconds, queued_seconds, stages, total_s, forward_s, queue_s]
      additionalProperties: false
      properties:
        total_seconds: {type: number, description: from the request's header to the answer's}
        forward_seconds: {type: number, description: "of it, the cluster's own: inputs to the first stage, output from the last"}
        queued_seconds: {type: number, description: "of that, until a slot was free"}
        total_s: {type: number}
        forward_s: {type: number}
        queue_s: {type: number}
        stages:
          type: array
          items:
            type: object
            required: [node, node_name, node_id, device, compute_seconds, waiting_seconds, compute_s, waiting_s]
            additionalProperties: false
            properties:
              node: {type: string, description: its name}
              node_name: {type: string}
              node_id: {type: string}
              device: {type: string}
              compute_seconds: {type: number}
              waiting_seconds: {type: number}
              compute_s: {type: number}
              waiting_s: {type: number}
    Lend:
      type: object
      required: [node, device]
      additionalProperties: false
      properties:
        node: {type: string}
        device: {type: string}
        bytes: {type: integer, minimum: 0, description: that are to be free in all}
        seconds: {type: number, minimum: 0, description: after which they are taken back; 0 with restore alone}
        restore: {type: boolean}
    Lent:
      type: object
      required: [node, node_name, node_id, device, lent_bytes, free_bytes, moved_bytes, took_seconds, left_seconds, took_s, left_s]
      additionalProperties: false
      properties:
        node: {type: string, description: its name}
        node_name: {type: string}
        node_id: {type: string}
        device: {type: string}
        lent_bytes: {type: integer}
        free_bytes: {type: integer}
        moved_bytes: {type: integer}
        took_seconds: {type: number}
        left_seconds: {type: number, description: until it is taken back; 0 when it is restored}
        took_s: {type: number, description: older than took_seconds}
        left_s: {type: number, description: older than left_seconds}
