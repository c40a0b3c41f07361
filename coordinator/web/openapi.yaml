openapi: 3.1.0
info:
  title: distorch
  version: "1"
  summary: One model across mixed machines, over HTTPS.
  description: |
    HTTP/1.1 over TLS on the coordinator's port. The server's certificate is signed by the
    cluster's CA, which the connection line of `distorch token create --client NAME`
    contains, together with the addresses and the secret; its name is `coordinator.distorch`.
    Bodies are JSON or safetensors and have a Content-Length. Errors are JSON of the
    schema Error, and each code has one HTTP status. A request that the server cannot
    answer because of an internal error gets 500 with code `internal`.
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
          description: The cluster, the client and the limits.
          content: {application/json: {schema: {$ref: "#/components/schemas/About"}}}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
  /v1/openapi.yaml:
    get:
      summary: This file.
      responses:
        "200":
          description: OpenAPI 3.1.
          content: {application/yaml: {}}
        "401": {$ref: "#/components/responses/Unauthenticated"}
  /v1/watch:
    get:
      summary: A snapshot of the cluster's objects, and then their changes. Scope watch.
      description: |
        Server-sent events. The first is `snapshot`, with data of the schema WatchSnapshot. All
        others are `change`, with data of the schema WatchChange, at most four times a second.
        An empty change comes at least every 15 s. A slow reader gets fewer, merged changes. The
        stream ends when its token stops working or the client reads nothing for 10 s. A token
        and the sessions that it signed in can have 16 streams.
      parameters:
        - {name: kinds, in: query, schema: {type: string}, description: "Kinds of the schema Objects, separated by commas. The default is all."}
      responses:
        "200":
          description: The stream.
          content: {text/event-stream: {}}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "429": {$ref: "#/components/responses/Busy"}
  /v1/streams:
    get:
      summary: This coordinator's video streams, and those that ended in the last 5 minutes. Scope run for the client's own, or watch for all.
      responses:
        "200":
          description: The streams, sorted by name.
          content:
            application/json:
              schema: {type: object, required: [streams], properties: {streams: {type: array, items: {$ref: "#/components/schemas/Stream"}}}}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
    post:
      summary: Start a video stream. Scopes deploy and run.
      description: It answers when the stream is placed and its prompt is encoded. A stream stops when no viewer has read it for 60 s.
      requestBody: {required: true, content: {application/json: {schema: {$ref: "#/components/schemas/StreamRequest"}}}}
      responses:
        "200": {$ref: "#/components/responses/Stream"}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NotFound"}
        "409": {$ref: "#/components/responses/Conflict"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "429": {$ref: "#/components/responses/Busy"}
        "503": {$ref: "#/components/responses/Unavailable"}
        "504": {$ref: "#/components/responses/Deadline"}
  /v1/streams/{name}:
    parameters:
      - {$ref: "#/components/parameters/Name"}
    get:
      summary: A stream's status. Scope run for the client's own, or watch.
      description: Like all routes of a stream, it answers 409 if the stream runs on another coordinator.
      responses:
        "200": {$ref: "#/components/responses/Stream"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NotFound"}
        "409": {$ref: "#/components/responses/Conflict"}
    delete:
      summary: Stop a stream and free its memory. Scope run for the client's own, or operate.
      responses:
        "200": {$ref: "#/components/responses/Stream"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NotFound"}
        "409": {$ref: "#/components/responses/Conflict"}
  /v1/streams/{name}/prompt:
    parameters:
      - {$ref: "#/components/parameters/Name"}
    put:
      summary: Change the prompt from the next chunk on. Scope run for the client's own stream, or operate.
      requestBody: {required: true, content: {application/json: {schema: {$ref: "#/components/schemas/StreamPrompt"}}}}
      responses:
        "200": {$ref: "#/components/responses/Stream"}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NotFound"}
        "409": {$ref: "#/components/responses/Conflict"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "429": {$ref: "#/components/responses/Busy"}
        "503": {$ref: "#/components/responses/Unavailable"}
        "504": {$ref: "#/components/responses/Deadline"}
  /v1/streams/{name}/events:
    parameters:
      - {$ref: "#/components/parameters/Name"}
    get:
      summary: Numbered frames and the status, as server-sent events. Scope run for the client's own stream, or watch.
      description: The event `frame` has the schema StreamFrame. The event `status` has the schema Stream, and comes first, last, at each change and once a second.
      responses:
        "200": {description: The events from the latest frame on., content: {text/event-stream: {}}}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NotFound"}
        "409": {$ref: "#/components/responses/Conflict"}
        "429": {$ref: "#/components/responses/Busy"}
  /v1/streams/{name}/mjpeg:
    parameters:
      - {$ref: "#/components/parameters/Name"}
    get:
      summary: The video as MJPEG, for players. Scope run for the client's own stream, or watch.
      security: [{token: []}, {player: []}]
      responses:
        "200": {description: One JPEG per part. The part's header Distorch-Frame has the frame's number., content: {multipart/x-mixed-replace: {}}}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NotFound"}
        "409": {$ref: "#/components/responses/Conflict"}
        "429": {$ref: "#/components/responses/Busy"}
  /v1/queue:
    get:
      summary: "The queue's summary, its workers and its first waiting prompts. Scope run or watch."
      responses:
        "200":
          description: The queue.
          content: {application/json: {schema: {$ref: "#/components/schemas/Queue"}}}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "503": {$ref: "#/components/responses/Unavailable"}
  /v1/queue/pause:
    post:
      summary: "Start no further prompts. Scope operate."
      responses:
        "200":
          description: The paused queue.
          content: {application/json: {schema: {$ref: "#/components/schemas/QueueSummary"}}}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "503": {$ref: "#/components/responses/Unavailable"}
  /v1/queue/resume:
    post:
      summary: "Start prompts again. Scope operate."
      responses:
        "200":
          description: The resumed queue.
          content: {application/json: {schema: {$ref: "#/components/schemas/QueueSummary"}}}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "503": {$ref: "#/components/responses/Unavailable"}
  /v1/prompts:
    get:
      summary: "The running prompts, and then the waiting ones in their order. Scope run or watch."
      parameters:
        - {name: state, in: query, schema: {enum: [waiting, running]}}
        - {name: client, in: query, schema: {type: string}}
        - {name: batch, in: query, schema: {type: string}}
        - {name: offset, in: query, schema: {type: integer, minimum: 0, default: 0}}
        - {name: limit, in: query, schema: {type: integer, minimum: 1, maximum: 1000, default: 100}}
      responses:
        "200":
          description: One page.
          content: {application/json: {schema: {$ref: "#/components/schemas/QueuePage"}}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "503": {$ref: "#/components/responses/Unavailable"}
  /v1/prompts/{id}:
    get:
      summary: "A prompt of the queue or the history. Scope run or watch."
      parameters:
        - {name: id, in: path, required: true, schema: {type: string}}
      responses:
        "200":
          description: The prompt.
          content: {application/json: {schema: {$ref: "#/components/schemas/QueuePrompt"}}}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NotFound"}
        "503": {$ref: "#/components/responses/Unavailable"}
  /v1/prompts/{id}/preview:
    get:
      summary: "The latest preview of a running prompt. Scope watch, or run for the client's own prompts."
      parameters:
        - {name: id, in: path, required: true, schema: {type: string}}
      responses:
        "200":
          description: The image.
          content: {image/jpeg: {}, image/png: {}}
        "204":
          description: The prompt does not run, or its worker was started without --preview-method.
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "503": {$ref: "#/components/responses/Unavailable"}
  /v1/prompts/{id}/cancel:
    post:
      summary: "Remove a waiting prompt or interrupt a running one. Scope operate, or run for the client's own prompts."
      parameters:
        - {name: id, in: path, required: true, schema: {type: string}}
      responses:
        "200":
          description: The prompt. It stays running until its worker has stopped.
          content: {application/json: {schema: {$ref: "#/components/schemas/QueuePrompt"}}}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NotFound"}
        "503": {$ref: "#/components/responses/Unavailable"}
  /v1/history:
    get:
      summary: The recorded history of the cluster, newest first. Scope watch.
      parameters:
        - {name: category, in: query, schema: {$ref: "#/components/schemas/HistoryCategory"}}
        - {name: level, in: query, schema: {enum: [info, warning, error]}, description: The lowest level to return.}
        - {name: machine, in: query, schema: {type: string}}
        - {name: deployment, in: query, schema: {type: string}}
        - {name: before, in: query, schema: {type: string}, description: The field `next` of the previous page.}
        - {name: limit, in: query, schema: {type: integer, minimum: 1, maximum: 200, default: 50}}
      responses:
        "200":
          description: One page.
          content: {application/json: {schema: {$ref: "#/components/schemas/HistoryPage"}}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
  /v1/quality:
    get:
      summary: The newest 50 quality reports. Scope watch.
      responses:
        "200":
          description: Newest first.
          content:
            application/json:
              schema:
                type: object
                required: [reports]
                additionalProperties: false
                properties:
                  reports: {type: array, items: {$ref: "#/components/schemas/QualitySummary"}}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "503": {$ref: "#/components/responses/Unavailable"}
    post:
      summary: Measure a prompt that was rendered exactly and with a faster method, and store the report. Scope run.
      requestBody:
        required: true
        description: >-
          A safetensors file of at most forward_bytes. The tensors `exact` and `method` are U8 [frames,3,height,width],
          with 1 to 16 frames. The metadata has the name of the `model`, a QualityRendering as JSON in `rendering`,
          and a JSON list of the frames' `numbers`, from 1.
        content: {application/octet-stream: {}}
      responses:
        "200":
          description: The report.
          content: {application/json: {schema: {$ref: "#/components/schemas/QualityReport"}}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "408": {$ref: "#/components/responses/Timeout"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "429": {$ref: "#/components/responses/Busy"}
        "503": {$ref: "#/components/responses/Unavailable"}
  /v1/quality/{id}:
    parameters:
      - {name: id, in: path, required: true, schema: {type: string}}
    get:
      summary: One quality report with its differences. Scope watch.
      responses:
        "200":
          description: The report.
          content: {application/json: {schema: {$ref: "#/components/schemas/QualityReport"}}}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NotFound"}
        "503": {$ref: "#/components/responses/Unavailable"}
  /v1/nodes:
    get:
      summary: The nodes and their devices. Scope run.
      responses:
        "200":
          description: By name.
          content:
            application/json:
              schema:
                type: object
                required: [nodes]
                additionalProperties: false
                properties:
                  nodes: {type: array, items: {$ref: "#/components/schemas/Node"}}
                  excludes_devices: {type: boolean, description: "a spec's excludes accept NODE/DEVICE"}
                  absent:
                    description: The nodes that have joined and are not registered.
                    type: array
                    items:
                      type: object
                      required: [name, seconds, measuring]
                      additionalProperties: false
                      properties:
                        name: {type: string}
                        seconds: {type: integer, description: Since the node left.}
                        measuring: {type: boolean, description: Its agent is starting.}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
  /v1/agent-errors:
    get:
      summary: The recent warnings and errors of the nodes' agents, without prompts, secrets or personal paths. Scope run.
      responses:
        "200":
          description: The oldest first. There are at most 20 of each node's log, and 200 in all.
          content: {application/json: {schema: {type: object, required: [errors], additionalProperties: false, properties: {errors: {type: array, items: {$ref: "#/components/schemas/AgentError"}}}}}}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "429": {$ref: "#/components/responses/Busy"}
  /v1/nodes/{name}/copies:
    parameters:
      - {$ref: "#/components/parameters/Name"}
    get:
      summary: The progress of the files that a node is copying or is about to copy. Scope run.
      responses:
        "200":
          description: The sum over these files.
          content: {application/json: {schema: {$ref: "#/components/schemas/CopyProgress"}}}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NotFound"}
    post:
      summary: Start background copies of files to a node, without loading them. It may be repeated. Scope deploy.
      requestBody:
        required: true
        content:
          application/json:
            schema: {type: object, additionalProperties: false, properties: {files: {type: array, maxItems: 32, items: {type: string}, description: "ids, in the order of their copies"}}}
      responses:
        "200":
          description: The copies have been requested, unless the node has the files or accepts no background copies.
          content: {application/json: {schema: {$ref: "#/components/schemas/CopyProgress"}}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NotFound"}
        "408": {$ref: "#/components/responses/Timeout"}
        "413": {$ref: "#/components/responses/TooLarge"}
  /v1/nodes/{name}/child:
    parameters:
      - {$ref: "#/components/parameters/Name"}
    get:
      summary: Start a guest child for jobs, and turn the connection into its stream. Scope run.
      parameters:
        - {name: device, in: query, required: true, schema: {type: string}, description: "the device's name, such as cuda:0"}
        - {name: Upgrade, in: header, required: true, schema: {enum: [distorch-child/1]}}
      responses:
        "101":
          description: Frames follow in both directions. The child ends with the connection.
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NotFound"}
        "409": {$ref: "#/components/responses/Conflict"}
        "429": {$ref: "#/components/responses/Busy"}
        "503": {$ref: "#/components/responses/Unavailable"}
  /v1/nodes/{name}/files:
    parameters:
      - {$ref: "#/components/parameters/Name"}
    post:
      summary: Have files of the client's PC hashed, and copied to a node for jobs. Repeat it until they are ready. Scope deploy.
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              additionalProperties: false
              properties:
                files:
                  type: array
                  maxItems: 32
                  items:
                    type: object
                    required: [path]
                    additionalProperties: false
                    properties:
                      path: {type: string, description: "absolute, on the client's PC"}
                      real_path: {type: string, description: the same without links}
      responses:
        "200":
          description: The state of the files.
          content:
            application/json:
              schema:
                type: object
                required: [ready, files]
                additionalProperties: false
                properties:
                  ready: {type: boolean, description: The node has all of them.}
                  files:
                    description: In the order of the request. An entry is empty until its file is hashed.
                    type: array
                    items:
                      type: object
                      additionalProperties: false
                      properties:
                        digest: {type: string}
                        bytes: {type: integer}
                        modified_ns: {type: integer, description: the modification time of the hashed version}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NotFound"}
        "408": {$ref: "#/components/responses/Timeout"}
        "409": {$ref: "#/components/responses/Conflict"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "503": {$ref: "#/components/responses/Unavailable"}
  /v1/nodes/{name}/offered-files:
    parameters:
      - {$ref: "#/components/parameters/Name"}
    post:
      summary: List the files in a node's model folders that this client's jobs may name. Scope run.
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              additionalProperties: false
              properties:
                names:
                  description: If there are any, only these files are listed, each with its id.
                  type: array
                  maxItems: 256
                  items: {type: string}
      responses:
        "200":
          description: At most 20,000 files.
          content:
            application/json:
              schema:
                type: object
                required: [files]
                additionalProperties: false
                properties:
                  files:
                    type: array
                    items:
                      type: object
                      required: [folder, name]
                      additionalProperties: false
                      properties:
                        folder: {type: string, description: "the kind of folder, such as loras"}
                        name: {type: string, description: "the path below that folder, with slashes"}
                        id: {type: string, description: of this version of the file}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NotFound"}
        "408": {$ref: "#/components/responses/Timeout"}
        "409": {$ref: "#/components/responses/Conflict"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "503": {$ref: "#/components/responses/Unavailable"}
  /v1/nodes/{name}:
    parameters:
      - {$ref: "#/components/parameters/Name"}
    delete:
      summary: For operators only. Run `distorch nodes remove NAME` on the coordinator's machine.
      responses:
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
  /v1/machines/{name}/cordon:
    parameters:
      - {$ref: "#/components/parameters/Name"}
    post:
      summary: Keeps new stages off a machine, like `distorch cordon`. Scope operate.
      responses:
        "200":
          description: The deployments that are still on the machine.
          content: {application/json: {schema: {$ref: "#/components/schemas/Cordoned"}}}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NotFound"}
  /v1/machines/{name}/drain:
    parameters:
      - {$ref: "#/components/parameters/Name"}
    post:
      summary: Cordons a machine and moves its stages to others, like `distorch drain`. It returns at once. Scope operate.
      responses:
        "200":
          description: The deployments that are still on the machine.
          content: {application/json: {schema: {$ref: "#/components/schemas/Cordoned"}}}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NotFound"}
  /v1/machines/{name}/uncordon:
    parameters:
      - {$ref: "#/components/parameters/Name"}
    post:
      summary: Lets a machine take stages again, like `distorch uncordon`. Scope operate.
      responses:
        "200":
          description: The deployments that are still on the machine.
          content: {application/json: {schema: {$ref: "#/components/schemas/Cordoned"}}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NotFound"}
  /v1/machines/{name}:
    parameters:
      - {$ref: "#/components/parameters/Name"}
    delete:
      summary: Forgets a missing machine, which then needs a new token to join. Scope operate.
      responses:
        "204": {description: The machine was removed.}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NotFound"}
        "409": {$ref: "#/components/responses/Conflict"}
  /v1/copies:
    get:
      summary: The model files that machines have copied from each other, like `distorch models copies`. Scope watch.
      responses:
        "200":
          description: The copies, by machine and name.
          content: {application/json: {schema: {$ref: "#/components/schemas/CachedCopies"}}}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
  /v1/machines/{name}/copies/{model}:
    parameters:
      - {$ref: "#/components/parameters/Name"}
      - {name: model, in: path, required: true, schema: {type: string}, description: The copy's id or file name.}
    delete:
      summary: Deletes a machine's cached copy, unless a deployment there uses it. Scope operate.
      responses:
        "204": {description: The copy was deleted.}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NotFound"}
        "409": {$ref: "#/components/responses/Conflict"}
  /v1/doctor:
    post:
      summary: Runs the checks of `distorch doctor` on the machines that are not running or loading a model. It may take minutes, and one request runs at a time. Scope operate.
      parameters:
        - {name: machine, in: query, schema: {type: string}, description: check only this machine}
      responses:
        "200":
          description: The findings.
          content: {application/json: {schema: {$ref: "#/components/schemas/Diagnosis"}}}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NotFound"}
        "409": {$ref: "#/components/responses/Conflict"}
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
        description: Its id, its name, or its file's name without the extension.
        schema: {type: string}
    get:
      summary: Everything that a client needs to use the model in place of a local one. Scope run.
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
      summary: Rescan a model's files on the nodes and return the weights that its name refers to now. Scope run.
      parameters:
        - {name: model, in: path, required: true, description: Its id or name., schema: {type: string}}
        - {name: folder, in: query, description: "The kind of folder in which the name is resolved, as in GET /v1/files. Without it, diffusion models and checkpoints come first.", schema: {type: string}}
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              additionalProperties: false
              properties:
                version: {type: string, description: the version from an earlier response}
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
  /v1/files:
    get:
      summary: List the files of all families that the nodes offer to ComfyUI's loaders. Scope run.
      parameters:
        - name: folder
          in: query
          description: ComfyUI's kind of folder. Without it, each file is listed once for each of its kinds.
          schema: {type: string, enum: [diffusion_models, checkpoints, text_encoders, vae, clip_vision, controlnet, model_patches, upscale_models, latent_upscale_models, loras]}
      responses:
        "200":
          description: The files, sorted by name.
          content:
            application/json:
              schema:
                type: object
                required: [files]
                additionalProperties: false
                properties:
                  files:
                    type: array
                    items:
                      type: object
                      required: [id, name, folder, bytes, holders]
                      additionalProperties: false
                      properties:
                        id: {type: string}
                        name: {type: string, description: the path below ComfyUI's folder of the kind}
                        folder: {type: string}
                        bytes: {type: integer}
                        holders:
                          type: array
                          items: {type: string}
                          description: The nodes that have the file in their model folders. Cached copies do not count.
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
  /v1/files/header:
    get:
      summary: Return the header of the file with an id, or rescan the nodes' folders and find the file by folder and name. Scope run.
      parameters:
        - {name: id, in: query, schema: {type: string}}
        - {name: folder, in: query, description: As in GET /v1/files., schema: {type: string}}
        - {name: name, in: query, description: The file's name or id., schema: {type: string}}
      responses:
        "200":
          description: The header. The answer is 409 if only nodes of an older release have the file.
          content:
            application/json:
              schema:
                type: object
                required: [id, name, architecture, format, metadata, tensors]
                additionalProperties: false
                properties:
                  id: {type: string}
                  name: {type: string}
                  architecture: {type: string, description: empty for a file of no known family}
                  format: {type: string, enum: [safetensors, gguf]}
                  metadata: {type: object, additionalProperties: {type: string}}
                  tensors:
                    type: array
                    description: By the file's own names. The scales of quantised tensors are left out.
                    items:
                      type: object
                      required: [name, dtype, shape]
                      additionalProperties: false
                      properties:
                        name: {type: string}
                        dtype: {type: string, description: "as in safetensors (BF16), or a quantised format (Q4_K)"}
                        shape: {type: array, items: {type: integer}, description: after dequantisation}
                        data: {type: string, description: "the bytes in base64, for a tensor of 1 to 16 elements that is not quantised"}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NotFound"}
        "409": {$ref: "#/components/responses/Conflict"}
        "503": {$ref: "#/components/responses/Unavailable"}
  /v1/files/comparison:
    get:
      summary: Compare the usual request of a file that runs as a recorded model with ComfyUI alone. It shares the limits of POST /v1/what-if. Scope run.
      parameters:
        - {name: id, in: query, schema: {type: string}}
        - {name: folder, in: query, description: As in GET /v1/files., schema: {type: string}}
        - {name: name, in: query, description: The file's name or id., schema: {type: string}}
        - {name: comfyui, in: query, description: The node on ComfyUI's machine., schema: {type: string}}
      responses:
        "200":
          description: The comparison is absent unless the file has the U-Net of SDXL or SD 1.5, the model fits and a node has a GPU.
          content:
            application/json:
              schema: {type: object, additionalProperties: false, properties: {comparison: {$ref: "#/components/schemas/PlannerComparison"}}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NotFound"}
        "409": {$ref: "#/components/responses/Conflict"}
        "429": {$ref: "#/components/responses/Busy"}
        "503": {$ref: "#/components/responses/Unavailable"}
        "504": {description: Planning took too long., content: {application/json: {schema: {$ref: "#/components/schemas/Error"}}}}
  /v1/files/tensor:
    get:
      summary: Read up to 32 MiB of a tensor. Scopes run and record.
      parameters:
        - {name: id, in: query, required: true, description: The file's id., schema: {type: string}}
        - {name: name, in: query, required: true, description: The tensor's name., schema: {type: string}}
        - {name: first, in: query, description: "The first element, in row-major order. It must begin a block of a quantised tensor.", schema: {type: integer}}
        - {name: count, in: query, description: The number of elements. The default is all that follow., schema: {type: integer}}
        - {name: dtype, in: query, description: Converts the elements. A quantised tensor needs it., schema: {enum: [F32]}}
      responses:
        "200":
          description: The elements as in the file, or in dtype.
          content: {application/octet-stream: {schema: {type: string, format: binary}}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NotFound"}
        "409": {$ref: "#/components/responses/Conflict"}
        "429": {$ref: "#/components/responses/Busy"}
        "503": {$ref: "#/components/responses/Unavailable"}
  /v1/client/machine:
    put:
      summary: Report which nodes run on this client's machine. Later plans and comparisons with ComfyUI alone use it. Scope run.
      requestBody:
        required: true
        content:
          application/json:
            schema: {type: object, additionalProperties: false, properties: {nodes: {type: array, items: {type: string}, description: "names; empty if the machine has no agent"}, devices: {type: array, items: {type: string}, description: "NODE/DEVICE of the GPUs that the client itself uses; without it, the last list stays"}, comfyui: {type: object, additionalProperties: false, description: "what another PC needs to install the same ComfyUI, in at most 256 KiB; without it, the last one stays", properties: {version: {type: string}, packs: {type: array, items: {type: object, additionalProperties: false, properties: {name: {type: string}, source: {type: string, description: "a git repository's https address or a Registry id; empty if it is unknown"}, revision: {type: string, description: "the commit or the Registry's version"}, digest: {type: string, description: "SHA-256 of its Python files, in hex"}, submodules: {type: array, description: "its git submodules that are checked out, including nested ones", items: {type: object, additionalProperties: false, properties: {path: {type: string, description: "from the pack's folder, with slashes"}, source: {type: string, description: "an https address; empty if it is unknown"}, revision: {type: string, description: the commit}}}}}}}}}}}
      responses:
        "200":
          description: The report is stored.
          content: {application/json: {schema: {type: object, required: [nodes], additionalProperties: false, properties: {nodes: {type: array, items: {type: string}}}}}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NotFound"}
        "408": {$ref: "#/components/responses/Timeout"}
        "413": {$ref: "#/components/responses/TooLarge"}
  /v1/client/children:
    put:
      summary: Tell the agents on this client's machine about its child workers, for 15 s. Scope run.
      requestBody:
        required: true
        content:
          application/json:
            schema: {type: object, additionalProperties: false, properties: {children: {type: array, items: {type: object, additionalProperties: false, properties: {gpu_uuid: {type: string}, working: {type: boolean, description: it has a job}}}}, loading: {type: boolean, description: "The client itself loads models. For 3 s, the agents' background hashing and copies yield to it."}}}
      responses:
        "200":
          description: An agent has accepted each child.
          content: {application/json: {schema: {type: object, additionalProperties: false}}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NotFound"}
        "408": {$ref: "#/components/responses/Timeout"}
        "409": {$ref: "#/components/responses/Conflict"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "503": {$ref: "#/components/responses/Unavailable"}
  /v1/plan:
    post:
      summary: Plan a deployment without changing anything. Scope run.
      parameters:
        - {name: deployment, in: query, description: "An existing deployment that the plan would replace. Its memory counts as free.", schema: {type: string}}
        - {name: verdict, in: query, description: "If true, the report has the verdict of `distorch plan`. That is about the spec's workload if a deployment is named, and otherwise about the model's usual request.", schema: {type: boolean}}
        - {name: steps, in: query, description: "The sampler's steps that the verdict counts. 0 or none means the model's usual number.", schema: {type: integer, minimum: 0}}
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
        "409": {$ref: "#/components/responses/Conflict"}
        "413": {$ref: "#/components/responses/TooLarge"}
  /v1/prompt-forecast:
    post:
      summary: Forecast one prompt inside ComfyUI, on each listed GPU alone, and on all GPUs together. It changes nothing. Scope run.
      requestBody:
        required: true
        content: {application/json: {schema: {$ref: "#/components/schemas/PromptRequest"}}}
      responses:
        "200":
          description: A route is absent if there is no forecast for it.
          content: {application/json: {schema: {$ref: "#/components/schemas/PromptForecast"}}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NotFound"}
        "408": {$ref: "#/components/responses/Timeout"}
        "409": {$ref: "#/components/responses/Conflict"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "503": {$ref: "#/components/responses/Unavailable"}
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
      summary: Find or create a deployment that can serve a run's request. Clients with the same model and settings share one. Scope deploy.
      description: |
        The query describes the work of a run that has not begun, as the body of POST /v1/deployments/{name}/replicas
        does. If no other run is open, the deployment may then switch between a group of devices and a replica on each.
      parameters:
        - {name: ready, in: query, schema: {type: integer, minimum: 0}}
        - {name: expected, in: query, schema: {type: integer, minimum: 0}}
        - {name: any_class, in: query, schema: {type: boolean}}
        - {name: loras, in: query, description: "The digests of the run's uploaded LoRAs, separated by commas. A deployment that has to be placed loads with them.", schema: {type: string}}
        - {name: second_loras, in: query, description: The same for the second model of a pair., schema: {type: string}}
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [name, spec]
              additionalProperties: false
              properties:
                name: {type: string, description: the name of the new deployment if none can be shared}
                run: {type: string, maxLength: 64, description: the run that is about to begin or continue; the deployment does not change during it}
                version: {type: string, description: "the version from the model's check; if its file was replaced since, the answer is 409"}
                file: {type: string, description: "the name by which the user chose the model; if plans would use another file with the same id, the answer is 409"}
                spec: {$ref: "#/components/schemas/Spec"}
                also:
                  type: array
                  maxItems: 256
                  description: further workloads that the deployment must serve
                  items: {type: object, additionalProperties: {type: integer}}
      responses:
        "200":
          description: The deployment, which may not be ready yet. While it would have to change during another run, the answer is 429.
          content: {application/json: {schema: {$ref: "#/components/schemas/Deployment"}}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NotFound"}
        "408": {$ref: "#/components/responses/Timeout"}
        "409": {$ref: "#/components/responses/Conflict"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "429": {$ref: "#/components/responses/Busy"}
        "503": {$ref: "#/components/responses/Unavailable"}
  /v1/deployments/{name}:
    parameters:
      - {$ref: "#/components/parameters/Name"}
    get:
      summary: One deployment; with wait, when it is ready or cannot become so by itself. Scope run.
      parameters:
        - name: wait
          in: query
          description: The longest time to wait, such as 30s; up to 60s. An evicted deployment is loaded, and reserved for the next run.
          schema: {type: string}
      responses:
        "200":
          description: The deployment.
          content: {application/json: {schema: {$ref: "#/components/schemas/Deployment"}}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NotFound"}
        "503": {$ref: "#/components/responses/Unavailable"}
    put:
      summary: Create or change a deployment. The call is idempotent. Scope deploy. Only operators may change an operator's deployment.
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
        "503": {$ref: "#/components/responses/Unavailable"}
    delete:
      summary: Remove a deployment. Scope deploy. Only operators may remove an operator's deployment.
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
      summary: Cache a safetensors file (conditioning or a LoRA) under its SHA-256 until it is evicted. Scope run.
      requestBody:
        required: true
        content: {application/octet-stream: {}}
      responses:
        "200":
          description: The blob was already stored.
          content: {application/json: {schema: {$ref: "#/components/schemas/Blob"}}}
        "201":
          description: The blob is stored.
          content: {application/json: {schema: {$ref: "#/components/schemas/Blob"}}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "408": {$ref: "#/components/responses/Timeout"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "429": {$ref: "#/components/responses/Busy"}
        "503": {$ref: "#/components/responses/Unavailable"}
    head:
      summary: Whether a blob is stored. Scope run.
      responses:
        "200": {description: The blob is stored. Content-Length is its size.}
        "400": {description: The name is not a SHA-256.}
        "401": {description: The request has no valid token.}
        "403": {description: The token lacks the scope run.}
        "404": {description: "The blob was never stored, or was evicted."}
  /v1/uploads/{id}:
    parameters:
      - {name: id, in: path, required: true, description: The client's own name for the upload., schema: {type: string}}
    put:
      summary: Reserve space for files of weights, or renew the reservation. It expires after 60 s without a request. Scopes run and record.
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              required: [bytes]
              additionalProperties: false
              properties:
                bytes: {type: integer, description: "The size of all files, including those that are stored or not hashed yet."}
                files: {type: array, items: {$ref: "#/components/schemas/Digest"}, description: The files that are hashed so far. They are not evicted.}
      responses:
        "200":
          description: The space is reserved. missing lists the files to send.
          content: {application/json: {schema: {type: object, required: [missing], additionalProperties: false, properties: {missing: {type: array, items: {$ref: "#/components/schemas/Digest"}}}}}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "408": {$ref: "#/components/responses/Timeout"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "507": {$ref: "#/components/responses/NoSpace"}
    delete:
      summary: End a reservation. Its complete files stay until they are evicted. Scopes run and record.
      responses:
        "200":
          description: The reservation has ended, or did not exist.
          content: {application/json: {schema: {type: object}}}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
  /v1/uploads/{id}/files/{sha256}:
    parameters:
      - {name: id, in: path, required: true, schema: {type: string}}
      - {name: sha256, in: path, required: true, schema: {$ref: "#/components/schemas/Digest"}}
    put:
      summary: Store a safetensors file that the reservation lists. After 404, reserve again. Scopes run and record.
      requestBody:
        required: true
        content: {application/octet-stream: {}}
      responses:
        "200":
          description: The file is stored.
          content: {application/json: {schema: {$ref: "#/components/schemas/Blob"}}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NotFound"}
        "408": {$ref: "#/components/responses/Timeout"}
        "507": {$ref: "#/components/responses/NoSpace"}
  /v1/deployments/{name}/trace:
    parameters:
      - {$ref: "#/components/parameters/Name"}
    get:
      summary: The last measured step and its forecast, for Perfetto. Scope watch.
      responses:
        "200":
          description: Chrome's Trace Event Format. The measurement and the forecast are separate processes.
          content: {application/json: {schema: {type: object, required: [traceEvents], properties: {traceEvents: {type: array, items: {type: object}}}}}}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NotFound"}
  /v1/deployments/{name}/forward:
    parameters:
      - {$ref: "#/components/parameters/Name"}
      - {$ref: "#/components/parameters/Replica"}
      - {$ref: "#/components/parameters/ReplicaOnly"}
      - {$ref: "#/components/parameters/Steps"}
      - {$ref: "#/components/parameters/DeadlineFrom"}
      - {$ref: "#/components/parameters/Label"}
    post:
      summary: One forward of a deployment. Scope run.
      description: |
        A safetensors file. Tensors: x [1,C,H,W], of videos [1,C,T,H,W] (F32, BF16 or
        F16; concatenated channels behind the latent's), x.1 and on for latents that are
        sampled with it, timestep (F32), [1] or one for each frame or token where the
        model takes that, and what the model takes besides (`inputs` and `step_inputs`
        of GET /v1/models/{model}) and the conditioning's blob has not, in F32, BF16 or
        F16. `__metadata__`, all strings: run (the client's own name for the image), id
        (of this forward, for its cancellation), step, branch (0 cond, 1 uncond),
        conditioning (SHA-256 of a blob), loras (JSON of the schema LoRAUses), dims (JSON
        of whole numbers that no tensor shape determines, such as ref_method), reference_method (one of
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
            plan is forecast to be for one forward and for a pair), comfyui (JSON or null: the forecast
            seconds of one forward in ComfyUI alone, by node name, and 0 where the model does not fit), pipeline (the
            index of the replica that computed), numerics (the sentence), class (of the numerics that
            the run began with), replica_class (of the replica that computed this forward), members (JSON: the node_name,
            device, planned share and heads of each device that shared a stage), epoch, attempt (2 and more: a node was lost or the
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
  /v1/deployments/{name}/recorded:
    parameters:
      - {$ref: "#/components/parameters/Name"}
      - {$ref: "#/components/parameters/Replica"}
      - {$ref: "#/components/parameters/ReplicaOnly"}
      - {$ref: "#/components/parameters/Steps"}
      - {$ref: "#/components/parameters/DeadlineFrom"}
      - {$ref: "#/components/parameters/Label"}
    post:
      summary: One forward of a recorded graph. Scopes run and record.
      description: |
        A safetensors file with one U8 tensor for each input of the graph that is not kept,
        named by the input's index. `__metadata__` has graph (SHA-256 of a blob with the U8
        tensor graph) and kept (JSON that maps an input's index to the SHA-256 of a blob with
        the U8 tensor data). The optional bundle is the SHA-256 of a blob with further kept inputs,
        as in the body. It also has run, id, step, branch, deadline_ms, failover_numerics
        and class, as in a forward. It is repeated and canceled as a forward is.
      requestBody:
        required: true
        content: {application/octet-stream: {}}
      responses:
        "200":
          description: |
            A safetensors file with one U8 tensor for each output of the graph, named by its
            index, and the `__metadata__` of a forward's answer.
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
  /v1/deployments/{name}/replicas:
    parameters:
      - {$ref: "#/components/parameters/Name"}
    get:
      summary: The replicas of a deployment. Scope run.
      responses:
        "200":
          description: Forwards without a binding stay in the numerics class of the first replica.
          content: {application/json: {schema: {$ref: "#/components/schemas/Replicas"}}}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NotFound"}
    post:
      summary: Reports independent work, for which a cache entry may gain replicas. Scope deploy.
      description: The demand counts for 10 s, and only while a run uses the deployment. Operators' deployments ignore it.
      requestBody:
        required: true
        content:
          application/json:
            schema:
              type: object
              additionalProperties: false
              properties:
                ready: {type: integer, minimum: 0, description: Forwards that could be in flight together.}
                expected: {type: integer, minimum: 0, description: Forwards that are still to come.}
                any_class: {type: boolean, description: They may run in another numerics class.}
      responses:
        "200":
          description: The replicas at this moment. New ones appear in later answers.
          content: {application/json: {schema: {$ref: "#/components/schemas/Replicas"}}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NotFound"}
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
      summary: End a run of this client early. Idle runs time out. Scope run.
      responses:
        "200":
          description: It has ended.
          content:
            application/json:
              schema: {type: object, required: [ended], properties: {ended: {type: string}}, additionalProperties: false}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NotFound"}
  /v1/deployments/{name}/unload:
    parameters:
      - {$ref: "#/components/parameters/Name"}
    post:
      summary: Remove any deployment, as `distorch undeploy` does. Scope operate.
      responses:
        "200":
          description: The name of the deployment. For a pair it is that of the first model.
          content:
            application/json:
              schema: {type: object, required: [name], additionalProperties: false, properties: {name: {type: string}}}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NotFound"}
  /v1/deployments/{name}/replan:
    parameters:
      - {$ref: "#/components/parameters/Name"}
    post:
      summary: Plan a deployment again, as `distorch deploy --again` does. Scope operate.
      responses:
        "200":
          description: The name of the deployment. For a pair it is that of the first model.
          content:
            application/json:
              schema: {type: object, required: [name], additionalProperties: false, properties: {name: {type: string}}}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NotFound"}
        "409": {$ref: "#/components/responses/Conflict"}
  /v1/summary:
    get:
      summary: The machines, their memory by owner and the loaded models, for ComfyUI's sidebar. Scope run.
      responses:
        "200":
          description: Machines and models, by name.
          content:
            application/json:
              schema: {$ref: "#/components/schemas/ClientSummary"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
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
                devices: {type: array, items: {type: string}, description: "NODE/DEVICE or NODE; evict only the idle deployments that use them; implies unload_models; with free_memory, their weights on other devices stay if possible"}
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
        "404": {$ref: "#/components/responses/NotFound"}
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
          description: The memory that is lent now.
          content: {application/json: {schema: {$ref: "#/components/schemas/Lent"}}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NotFound"}
        "408": {$ref: "#/components/responses/Timeout"}
        "413": {$ref: "#/components/responses/TooLarge"}
  /v1/links:
    post:
      summary: A one-time code for a link to the page, with the scope watch alone. Scope watch. A session may not call it.
      responses:
        "200":
          description: The code.
          content: {application/json: {schema: {$ref: "#/components/schemas/SignInCode"}}}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "503": {$ref: "#/components/responses/Unavailable"}
  /v1/session:
    post:
      summary: Exchanges a link's code for a session's token, once.
      description: |
        Host must be loopback or in the setting page.origins, and Origin must be the page's own. The same
        holds for every request with the token. A used or expired code gets 401.
      security: []
      requestBody:
        required: true
        content: {application/json: {schema: {type: object, required: [code], properties: {code: {type: string, pattern: "^[0-9a-f]{32}$"}}, additionalProperties: false}}}
      responses:
        "200":
          description: The session.
          content: {application/json: {schema: {$ref: "#/components/schemas/Session"}}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "408": {$ref: "#/components/responses/Timeout"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "429": {$ref: "#/components/responses/Busy"}
        "503": {$ref: "#/components/responses/Unavailable"}
    delete:
      summary: Ends the caller's session. Scope watch.
      responses:
        "200":
          description: It has ended.
          content: {application/json: {schema: {type: object, additionalProperties: false}}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
  /v1/invites:
    post:
      summary: A join token for one agent, valid for one hour, in the commands to paste. It takes no body. Scope invite.
      responses:
        "200":
          description: The invitation.
          content: {application/json: {schema: {$ref: "#/components/schemas/Invite"}}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
  /v1/invites/{id}:
    parameters:
      - {name: id, in: path, required: true, schema: {type: string}}
    get:
      summary: Whether a machine has joined with an invitation. Scope invite.
      responses:
        "200":
          description: The status.
          content: {application/json: {schema: {$ref: "#/components/schemas/InviteStatus"}}}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NotFound"}
        "503": {$ref: "#/components/responses/Unavailable"}
    delete:
      summary: Revokes an invitation, whose state becomes expired. A machine that has joined with it stays. Scope invite.
      responses:
        "200":
          description: The invitation admits no machine.
          content: {application/json: {schema: {type: object, additionalProperties: false}}}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "503": {$ref: "#/components/responses/Unavailable"}
  /v1/tokens:
    get:
      summary: For operators only. Run `distorch token list` on the coordinator's machine.
      responses:
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
    post:
      summary: For operators only. Run `distorch token create --client NAME` on the coordinator's machine.
      responses:
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
  /v1/tokens/{name}:
    parameters:
      - {$ref: "#/components/parameters/Name"}
    delete:
      summary: For operators only. Run `distorch token revoke NAME` on the coordinator's machine.
      responses:
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
  /v1/batch-inputs:
    post:
      summary: Store an input file for a batch. Scope run.
      parameters:
        - {name: name, in: query, schema: {type: string}, description: "the file's name if the body is the file itself, which may have comfy.max_upload_size; JSON holds at most 100 MiB"}
      requestBody:
        required: true
        content: {application/json: {schema: {$ref: "#/components/schemas/BatchInput"}}, application/octet-stream: {}}
      responses:
        "200":
          description: The name by which a workflow refers to the file.
          content: {application/json: {schema: {$ref: "#/components/schemas/BatchInput"}}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "503": {$ref: "#/components/responses/Unavailable"}
  /v1/batches:
    get:
      summary: The batches, newest first. Scope watch, or run for own batches.
      responses:
        "200":
          description: The batches.
          content: {application/json: {schema: {$ref: "#/components/schemas/BatchList"}}}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "503": {$ref: "#/components/responses/Unavailable"}
    post:
      summary: Queue one prompt for each combination of seeds and varied values. Scope run.
      requestBody:
        required: true
        content: {application/json: {schema: {$ref: "#/components/schemas/BatchRequest"}}}
      responses:
        "200":
          description: The client has a batch with this key already. Nothing was added.
          content: {application/json: {schema: {$ref: "#/components/schemas/Batch"}}}
        "201":
          description: The batch is durable.
          content: {application/json: {schema: {$ref: "#/components/schemas/Batch"}}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "409": {$ref: "#/components/responses/Conflict"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "429": {$ref: "#/components/responses/Busy"}
        "503": {$ref: "#/components/responses/Unavailable"}
  /v1/batches/{id}:
    parameters:
      - {name: id, in: path, required: true, schema: {type: string}}
    get:
      summary: The progress of a batch. Scope watch, or run for an own batch.
      responses:
        "200":
          description: The batch.
          content: {application/json: {schema: {$ref: "#/components/schemas/Batch"}}}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NotFound"}
        "503": {$ref: "#/components/responses/Unavailable"}
    delete:
      summary: Cancel a batch and delete its list of results. Scope operate, or run for an own batch.
      responses:
        "200":
          description: The batch as it was.
          content: {application/json: {schema: {$ref: "#/components/schemas/Batch"}}}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NotFound"}
        "503": {$ref: "#/components/responses/Unavailable"}
  /v1/batches/{id}/pause:
    parameters:
      - {name: id, in: path, required: true, schema: {type: string}}
    post:
      summary: Keep waiting prompts from starting. Scope operate, or run for an own batch.
      responses:
        "200":
          description: The batch.
          content: {application/json: {schema: {$ref: "#/components/schemas/Batch"}}}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NotFound"}
        "503": {$ref: "#/components/responses/Unavailable"}
  /v1/batches/{id}/resume:
    parameters:
      - {name: id, in: path, required: true, schema: {type: string}}
    post:
      summary: Let waiting prompts start again. Scope operate, or run for an own batch.
      responses:
        "200":
          description: The batch.
          content: {application/json: {schema: {$ref: "#/components/schemas/Batch"}}}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NotFound"}
        "409": {$ref: "#/components/responses/Conflict"}
        "503": {$ref: "#/components/responses/Unavailable"}
  /v1/batches/{id}/cancel:
    parameters:
      - {name: id, in: path, required: true, schema: {type: string}}
    post:
      summary: Remove waiting prompts and interrupt running ones. Scope operate, or run for an own batch.
      responses:
        "200":
          description: The batch.
          content: {application/json: {schema: {$ref: "#/components/schemas/Batch"}}}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NotFound"}
        "503": {$ref: "#/components/responses/Unavailable"}
  /v1/batches/{id}/retry:
    parameters:
      - {name: id, in: path, required: true, schema: {type: string}}
    post:
      summary: Queue failed and cancelled prompts again. Scope operate, or run for an own batch.
      responses:
        "200":
          description: The batch.
          content: {application/json: {schema: {$ref: "#/components/schemas/Batch"}}}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NotFound"}
        "503": {$ref: "#/components/responses/Unavailable"}
  /v1/batches/{id}/results:
    parameters:
      - {name: id, in: path, required: true, schema: {type: string}}
    get:
      summary: Consecutive prompts with their parameters, outcomes and files. Scope operate, or run for an own batch.
      parameters:
        - {name: offset, in: query, schema: {type: integer, minimum: 0, default: 0}}
        - {name: limit, in: query, schema: {type: integer, minimum: 1, maximum: 200, default: 200}}
      responses:
        "200":
          description: One page.
          content: {application/json: {schema: {$ref: "#/components/schemas/BatchResults"}}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NotFound"}
        "503": {$ref: "#/components/responses/Unavailable"}
  /v1/batches/{id}/results/{index}/files/{file}:
    parameters:
      - {name: id, in: path, required: true, schema: {type: string}}
      - {name: index, in: path, required: true, schema: {type: integer, minimum: 0}}
      - {name: file, in: path, required: true, schema: {type: integer, minimum: 0}, description: the position in files}
    get:
      summary: Download a file of a result. Scope operate, or run for an own batch.
      responses:
        "200":
          description: The file.
          content: {application/octet-stream: {}}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NotFound"}
        "503": {$ref: "#/components/responses/Unavailable"}
  /v1/what-if:
    post:
      summary: Forecast a model on any machines, without changing anything. Questions are answered one at a time, and each may have 8 MiB and take 60 s. Scope watch.
      requestBody:
        required: true
        content: {application/json: {schema: {$ref: "#/components/schemas/PlannerQuestion"}}}
      responses:
        "200":
          description: One stage of the answer, also if the model does not fit.
          content: {application/json: {schema: {$ref: "#/components/schemas/PlannerAnswer"}}}
        "400": {$ref: "#/components/responses/BadRequest"}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "408": {$ref: "#/components/responses/Timeout"}
        "413": {$ref: "#/components/responses/TooLarge"}
        "429": {$ref: "#/components/responses/Busy"}
        "504": {description: Planning took too long., content: {application/json: {schema: {$ref: "#/components/schemas/Error"}}}}
  /v1/what-if/catalogue:
    get:
      summary: The GPUs, models and other choices of a question, and the accuracy of forecasts. Scope watch.
      responses:
        "200":
          description: The catalogue.
          content: {application/json: {schema: {$ref: "#/components/schemas/PlannerCatalogue"}}}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
  /v1/what-if/cluster:
    get:
      summary: This cluster as a question, and its models. Scope watch.
      parameters:
        - {name: deployment, in: query, description: "The deployment whose model and request the question gets. The default is the first one.", schema: {type: string}}
      responses:
        "200":
          description: The question has no machines if the cluster has none.
          content: {application/json: {schema: {$ref: "#/components/schemas/PlannerCluster"}}}
        "401": {$ref: "#/components/responses/Unauthenticated"}
        "403": {$ref: "#/components/responses/Forbidden"}
        "404": {$ref: "#/components/responses/NotFound"}
components:
  securitySchemes:
    token:
      type: http
      scheme: bearer
      description: The secret of a connection line, or the token of a page's session.
    player: {type: http, scheme: basic, description: The same secret as the password of any user name.}
  parameters:
    Name:
      name: name
      in: path
      required: true
      schema: {type: string}
    DeadlineFrom:
      name: Distorch-Deadline-From
      in: header
      description: Makes deadline_ms count from the deployment's last progress, up to 30 minutes in all. Each extension sends the interim response 100.
      schema: {type: string, enum: [progress]}
    Steps:
      name: Distorch-Steps
      in: header
      description: The number of steps that the client plans for the run. The dashboard shows progress by it.
      schema: {type: integer, minimum: 0}
    Replica:
      name: Distorch-Replica
      in: header
      description: |
        The percent-encoded name of the replica that should compute the forward. It waits up to
        5 s for a replica that is loading. If it does not work, any other one computes it.
      schema: {type: string}
    ReplicaOnly:
      name: Distorch-Replica-Only
      in: header
      description: The forward gets 409 instead of another replica. Forwards without a binding avoid the replica meanwhile.
      schema: {type: string, enum: ["1"]}
    Label:
      name: Distorch-Label
      in: header
      description: Percent-encoded text that names the run in the dashboard. Its first 120 bytes are kept.
      schema: {type: string}
  requestBodies:
    Spec:
      required: true
      content: {application/json: {schema: {$ref: "#/components/schemas/Spec"}}}
  responses:
    Stream: {description: The stream's status., content: {application/json: {schema: {$ref: "#/components/schemas/Stream"}}}}
    BadRequest: {description: The request is invalid., content: {application/json: {schema: {$ref: "#/components/schemas/Error"}}}}
    Unauthenticated: {description: The request has no valid token., content: {application/json: {schema: {$ref: "#/components/schemas/Error"}}}}
    Forbidden: {description: "The token lacks the scope, or the call is only for operators.", content: {application/json: {schema: {$ref: "#/components/schemas/Error"}}}}
    NotFound: {description: The object does not exist., content: {application/json: {schema: {$ref: "#/components/schemas/Error"}}}}
    Timeout: {description: The body did not arrive in time., content: {application/json: {schema: {$ref: "#/components/schemas/Error"}}}}
    Conflict: {description: "The request conflicts with the current state. With code missing_blobs, details.missing lists the blobs to send. With code unplaced, acquire a deployment for the recorded graph.", content: {application/json: {schema: {$ref: "#/components/schemas/Error"}}}}
    TooLarge: {description: The request exceeds a limit that GET /v1 lists., content: {application/json: {schema: {$ref: "#/components/schemas/Error"}}}}
    NoSpace: {description: "The upload exceeds the client's quota (quota_exceeded), or the coordinator's storage or disk (no_space).", content: {application/json: {schema: {$ref: "#/components/schemas/Error"}}}}
    Busy: {description: Too many requests are in progress. Retry later., content: {application/json: {schema: {$ref: "#/components/schemas/Error"}}}}
    Canceled: {description: The client canceled it., content: {application/json: {schema: {$ref: "#/components/schemas/Error"}}}}
    Unavailable: {description: "A node or the deployment is unavailable. With code paused, retry until the nodes in the message resume.", content: {application/json: {schema: {$ref: "#/components/schemas/Error"}}}}
    Deadline: {description: The forward did not finish within its deadline., content: {application/json: {schema: {$ref: "#/components/schemas/Error"}}}}
  schemas:
    PromptRequest:
      type: object
      additionalProperties: false
      required: [samplings, forwards_per_step, comfyui]
      properties:
        samplings:
          type: array
          description: One entry for each sampler, and at most 16.
          items:
            type: object
            additionalProperties: false
            required: [folder, name, steps]
            properties:
              folder: {type: string, description: "Of the diffusion model's file, as in GET /v1/files."}
              name: {type: string}
              width: {type: integer, description: "Of one forward, in pixels. 0 means the model's usual value, also for height and frames."}
              height: {type: integer}
              frames: {type: integer}
              steps: {type: integer}
              dtype: {type: string, description: "f32, bf16 or f16. Empty means the model's default."}
              stored: {type: string, description: "The dtype to which the loader converts the weights, such as f8_e4m3."}
              recorded: {type: boolean, description: "It runs as a recorded model, so it is split only by layers."}
        parts: {type: array, description: "The file names of up to 64 text encoders, VAEs and similar models. Unknown names are ignored.", items: {type: string}}
        forwards_per_step: {type: integer, description: The forwards that can run concurrently.}
        images: {type: integer, description: "The images of its batch, which may run in different numerics classes. 0 means 1."}
        comfyui:
          type: object
          additionalProperties: false
          required: [ram_bytes]
          properties:
            device: {type: string, description: "NODE/DEVICE on which ComfyUI computes, if an agent lists it."}
            kind: {type: string, description: "As PyTorch names it, such as cuda, mps or cpu."}
            model: {type: string, description: The GPU's product name.}
            gpu_bytes: {type: integer, description: 0 means the memory that the agent or the catalogue states.}
            ram_bytes: {type: integer}
            dynamic_vram: {type: boolean, description: ComfyUI reads weights beyond its RAM from disk.}
        gpus:
          type: array
          description: Up to 256 devices that are forecast alone.
          items:
            type: object
            additionalProperties: false
            required: [device]
            properties:
              device: {type: string, description: NODE/DEVICE}
              direct: {type: boolean, description: "ComfyUI's own code computes there, if the model fits that way."}
        excludes: {type: array, description: The nodes and devices that take no part in together., items: {type: string}}
        numerics: {type: string, description: "any and tokens let different GPUs share a forward in together. Empty means the default of deployments."}
    PromptForecast:
      type: object
      additionalProperties: false
      required: [gpus, exceeds_ram]
      properties:
        here: {$ref: "#/components/schemas/PromptEstimate"}
        gpus: {type: object, description: By NODE/DEVICE., additionalProperties: {$ref: "#/components/schemas/PromptEstimate"}}
        together: {$ref: "#/components/schemas/PromptEstimate"}
        exceeds_ram: {type: boolean, description: A diffusion model is larger than ComfyUI's GPU and RAM together.}
        advice: {type: string, description: "A sentence on the memory or the size with which the prompt would fit, if no route fits."}
    PromptEstimate:
      type: object
      additionalProperties: false
      required: [seconds, load_seconds, copy_seconds]
      properties:
        seconds: {type: number, description: "Of the whole prompt, with its models loaded."}
        load_seconds: {type: number, description: "To read the files from disk, on the slowest node."}
        copy_seconds: {type: number, description: "To copy the missing files, to the slowest node."}
        devices: {type: array, items: {type: string}, description: "The devices that compute the steps, as NODE/DEVICE. Only the estimates of agents have them."}
        obstacle: {type: string, description: "A clause on why the prompt does not fit. If it is present, the times are 0."}
    Replicas:
      type: object
      required: [replicas]
      properties:
        copy_progress: {type: string, description: "for people: the unfinished background copies of the model; empty if there are none"}
        replicas:
          type: array
          items:
            type: object
            additionalProperties: false
            required: [name, nodes, numerics_class, compute_seconds, transfer_seconds, ready, on_demand]
            properties:
              name: {type: string, description: "The name of its first node, or NODE/DEVICE for a further replica on a node."}
              nodes: {type: array, items: {type: string}}
              numerics_class: {type: string}
              compute_seconds: {type: number, description: The forecast for one forward on its slowest stage.}
              transfer_seconds: {type: number, description: The forecast for the transfers of one forward.}
              measured_seconds: {type: number, description: "The time of one forward with its transfers, from the latest ones. Absent if this coordinator has no recent measurement."}
              busy_seconds: {type: number, description: The total time of the forwards that it has answered to this coordinator in this plan.}
              ready: {type: boolean}
              on_demand: {type: boolean, description: "It was added on demand, and is removed when its memory is needed."}
    Digest: {type: string, pattern: "^[0-9a-f]{64}$"}
    Part: {enum: [diffusion, text_encoder, vae, clip_vision, controlnet, model_patch, upscale_model]}
    Scope: {enum: [run, deploy, lend, record, watch, operate, invite]}
    Objects:
      description: Live objects by kind and id. A kind that has not been listed yet is still loading.
      type: object
      additionalProperties: false
      properties:
        cluster: {type: object, additionalProperties: {$ref: "#/components/schemas/Cluster"}, description: one object with the id cluster}
        machine: {type: object, additionalProperties: {$ref: "#/components/schemas/Machine"}, description: by name}
        link: {type: object, additionalProperties: {$ref: "#/components/schemas/Link"}, description: "by FROM>TO"}
        activity: {type: object, additionalProperties: {$ref: "#/components/schemas/Activity"}, description: by deployment}
        deployment: {type: object, additionalProperties: {$ref: "#/components/schemas/LiveDeployment"}}
        deployments: {type: object, additionalProperties: {$ref: "#/components/schemas/DeploymentOverview"}, description: one object with the id deployments}
        history: {type: object, additionalProperties: {$ref: "#/components/schemas/HistoryEntry"}, description: the newest 50 entries}
        quality: {type: object, additionalProperties: {$ref: "#/components/schemas/QualitySummary"}}
        batch: {type: object, additionalProperties: {$ref: "#/components/schemas/Batch"}, description: by id}
        queue: {type: object, additionalProperties: {$ref: "#/components/schemas/QueueSummary"}, description: one object with the id queue}
        worker: {type: object, additionalProperties: {$ref: "#/components/schemas/QueueWorker"}, description: ComfyUI workers by name}
        prompt: {type: object, additionalProperties: {$ref: "#/components/schemas/QueuePrompt"}, description: the first 50 waiting prompts by id}
        stream: {type: object, additionalProperties: {$ref: "#/components/schemas/Stream"}, description: this coordinator's video streams by name}
    StreamRequest:
      description: A video stream. It needs a model or a deployment. Omitted settings have the model's defaults.
      type: object
      additionalProperties: false
      properties:
        name: {type: string, pattern: "^[a-z0-9][a-z0-9-]{0,31}$", description: "the default is stream-1, stream-2 and so on"}
        model: {type: string, description: "a causal WAN's file by name or id, or stream-demo"}
        deployment: {type: string, description: an existing deployment to sample on}
        decoder: {type: string, description: a TAEHV's file; the default is the only one that suits the model}
        causal: {type: boolean, description: the model is causal although its file lacks the metadata}
        prompt: {type: string, description: as in StreamPrompt}
        conditioning: {type: string, description: as in StreamPrompt}
        initial_latent: {type: string, description: "SHA-256 of a blob with the first frames as latent_tensor [1,channels,frames,h,w], which ComfyUI's SaveLatent writes"}
        text_encoder: {type: string, description: the file with which a ComfyUI worker encodes text}
        width: {type: integer}
        height: {type: integer}
        frames: {type: integer, description: video frames after which it ends; 0 means never}
        chunk: {type: integer, description: latent frames per forward}
        sink: {type: integer, description: first latent frames that stay in the cache}
        window: {type: integer, description: latest latent frames in the cache}
        sigmas: {type: array, items: {type: number}, description: noise levels that end at 0}
        cfg: {type: number, description: only 1 is supported}
        seed: {type: integer}
        dtype: {type: string}
        loras:
          type: array
          items: {type: object, properties: {id: {type: string}, name: {type: string}, mode: {enum: ["", add, merge]}, strength: {type: number}}}
        step_pipeline: {type: boolean, description: each step has its own cache; this changes the frames}
        replay: {enum: [exact, quick], description: how a lost cache is rebuilt; quick can change the frames}
        standby: {type: boolean, description: a second node keeps a copy of the cache}
        max_fps: {type: number, description: 0 means as fast as possible}
    StreamPrompt:
      type: object
      additionalProperties: false
      properties:
        prompt: {type: string, description: text of at most 8 KiB; only a label if conditioning is given}
        conditioning: {type: string, description: "SHA-256 of a blob with the tensor context [1,tokens,width]"}
    StreamFrame:
      type: object
      required: [index, jpeg]
      properties: {index: {type: integer}, jpeg: {type: string, description: in base64}}
    Stream:
      type: object
      required: [name, model, width, height, chunk_frames, state, headline, client, prompt, prompt_frame, frames, fps, playback_fps, real_time, viewers, machines, recoveries, notices]
      additionalProperties: false
      properties:
        name: {type: string}
        model: {type: string}
        width: {type: integer}
        height: {type: integer}
        chunk_frames: {type: integer, description: video frames that are made at once}
        state: {enum: [loading, running, recovering, ended, failed]}
        headline: {type: string}
        error: {type: string, description: why it failed}
        client: {type: string, description: the client that started it; empty for an operator}
        prompt: {type: string, description: the prompt in effect}
        prompt_frame: {type: integer, description: the first frame with that prompt}
        vocabulary:
          type: array
          description: only for the demo, whose prompts have one word of each entry
          items: {type: object, required: [label, words], properties: {label: {type: string}, words: {type: array, items: {type: string}}}}
        frames: {type: integer, description: made so far}
        fps: {type: number, description: the recent rate including decoding}
        playback_fps: {type: number, description: the rate of real time}
        max_fps: {type: number}
        forecast_fps: {type: number}
        real_time: {type: boolean, description: fps is above 95 % of playback_fps}
        first_frame_seconds: {type: number, description: from the end of loading}
        viewers: {type: integer}
        machines:
          type: array
          items:
            type: object
            required: [name, roles, busy]
            properties: {name: {type: string}, roles: {type: array, items: {type: string}}, busy: {type: number, description: from 0 to 1}}
        recoveries: {type: integer}
        changed_from_frame: {type: integer, description: the first frame that can differ from an undisturbed stream's}
        notices: {type: array, items: {type: string}}
    ExpectedEnd:
      description: A forecast with its likely range. It is at most 5 s old.
      type: object
      required: [end, earliest, latest]
      additionalProperties: false
      properties:
        end: {type: string, format: date-time}
        earliest: {type: string, format: date-time}
        latest: {type: string, format: date-time}
    QueuePrompt:
      type: object
      required: [id, state]
      additionalProperties: false
      properties:
        id: {type: string}
        state: {enum: [waiting, running, done, failed, cancelled]}
        client: {type: string, description: "a token's name, else the sender's address"}
        batch: {type: string}
        parameters:
          type: array
          description: the varied values of a batch's prompt, with the seed last
          items:
            type: object
            required: [name, text]
            additionalProperties: false
            properties:
              name: {type: string, description: NODE.INPUT or seed}
              text: {type: string, description: "the value, shortened if it is long"}
        position: {type: integer, description: 1 for the next waiting prompt}
        worker: {type: string, description: "runs the prompt, or is expected to run it"}
        created: {type: string, format: date-time}
        started: {type: string, format: date-time}
        expected: {$ref: "#/components/schemas/ExpectedEnd"}
        reason: {enum: [new, starting, busy, faster_worker, share, no_worker, queue_paused, batch_paused, unreadable, storage_full, storage_unreachable, storage_error, etcd_unavailable], description: "why it waits, or why a running prompt cannot end"}
        why: {type: string, description: "the reason or the failure, as a sentence"}
        node: {type: string, description: the id of the running node}
        step: {type: integer}
        steps: {type: integer}
        previews: {type: integer, description: "previews received so far; GET /v1/prompts/{id}/preview returns the latest"}
        attempts: {type: integer, description: workers lost with this prompt}
    QueuePage:
      type: object
      required: [prompts, total]
      additionalProperties: false
      properties:
        prompts: {type: array, items: {$ref: "#/components/schemas/QueuePrompt"}}
        total: {type: integer, description: prompts that match the filter}
        next: {type: integer, description: the offset of the next page; absent on the last page}
    QueueWorker:
      type: object
      required: [name, state]
      additionalProperties: false
      properties:
        name: {type: string}
        state: {enum: [idle, running, foreign, closing, missing]}
        device: {type: string}
        problem: {type: string}
        foreign: {type: integer, description: prompts that were sent to the worker directly}
        models: {type: array, items: {type: string}, description: "the model files of its last prompt, while they are loaded"}
        prompt: {$ref: "#/components/schemas/QueuePrompt"}
    QueueShare:
      type: object
      required: [client, weight, waiting, running, share]
      additionalProperties: false
      properties:
        client: {type: string}
        weight: {type: number}
        waiting: {type: integer}
        running: {type: integer}
        share: {type: number, description: the client's fraction of the running prompts}
        expected: {$ref: "#/components/schemas/ExpectedEnd"}
    QueueSummary:
      type: object
      required: [available, headline, paused, waiting, running, troubles, shares]
      additionalProperties: false
      properties:
        available: {type: boolean, description: false if no coordinator serves the queue}
        "off": {type: boolean, description: true if the ComfyUI API is not configured}
        headline: {type: string}
        paused: {type: boolean}
        order: {enum: [number, fair]}
        waiting: {type: integer}
        running: {type: integer}
        expected: {$ref: "#/components/schemas/ExpectedEnd"}
        troubles: {type: array, items: {$ref: "#/components/schemas/Trouble"}}
        shares: {type: array, items: {$ref: "#/components/schemas/QueueShare"}, description: the 50 clients with the most prompts}
    Queue:
      type: object
      required: [time, summary, workers, next]
      additionalProperties: false
      properties:
        time: {type: string, format: date-time, description: "on the dispatcher's clock, like all other times of the queue"}
        summary: {$ref: "#/components/schemas/QueueSummary"}
        workers: {type: array, items: {$ref: "#/components/schemas/QueueWorker"}}
        next: {type: array, items: {$ref: "#/components/schemas/QueuePrompt"}, description: the first 50 waiting prompts}
    Batch:
      description: The counts waiting, running, done, failed and cancelled add up to total.
      type: object
      required: [id, name, client, state, created, total, waiting, running, done, failed, cancelled, retries]
      additionalProperties: false
      properties:
        id: {type: string}
        name: {type: string}
        client: {type: string}
        state: {enum: [running, paused, finished, cancelled], description: A finished batch may have failed prompts.}
        created: {type: string, format: date-time}
        total: {type: integer}
        waiting: {type: integer}
        running: {type: integer}
        done: {type: integer}
        failed: {type: integer}
        cancelled: {type: integer}
        retries: {type: integer, description: how often the batch was retried}
        expected_end: {type: string, format: date-time}
        problem: {type: string, description: why prompts cannot be added to the queue or cannot advance at the moment}
    BatchList:
      type: object
      required: [batches]
      additionalProperties: false
      properties:
        batches: {type: array, items: {$ref: "#/components/schemas/Batch"}}
    BatchRequest:
      description: At most 32 MiB and 100,000 prompts.
      type: object
      required: [prompt]
      additionalProperties: false
      properties:
        name: {type: string, maxLength: 200}
        key: {type: string, maxLength: 200, description: The idempotency key. The default is derived from the content.}
        prompt: {type: object, description: a workflow in ComfyUI's API format}
        extra_data: {type: object, description: As in ComfyUI's POST /prompt. Keys of paid services are never stored.}
        seeds: {type: string, description: "numbers and inclusive ranges for all seed inputs, as in 1..500,777"}
        vary:
          type: array
          items:
            type: object
            required: [node, input, values]
            additionalProperties: false
            properties:
              node: {type: string, description: the node's id}
              input: {type: string}
              values: {type: array, minItems: 1, items: {$ref: "#/components/schemas/BatchValue"}}
    BatchValue:
      oneOf: [{type: string}, {type: number}, {type: boolean}]
    BatchInput:
      type: object
      required: [name]
      additionalProperties: false
      properties:
        name: {type: string, description: a file name without a folder}
        content: {type: string, contentEncoding: base64, description: only in the request}
    BatchResults:
      type: object
      required: [total, results]
      additionalProperties: false
      properties:
        total: {type: integer}
        results:
          type: array
          items:
            type: object
            required: [index, outcome, parameters]
            additionalProperties: false
            properties:
              index: {type: integer, description: counts from 0}
              outcome: {enum: [pending, done, failed, cancelled]}
              parameters:
                type: array
                items:
                  type: object
                  required: [name, value]
                  additionalProperties: false
                  properties:
                    name: {type: string, description: NODE.INPUT or seed}
                    value: {$ref: "#/components/schemas/BatchValue"}
              prompt_id: {type: string}
              seconds: {type: number}
              error: {type: string}
              texts: {type: array, items: {type: string}}
              files:
                type: array
                description: the saved files, or the previews if the workflow saves none
                items:
                  type: object
                  required: [node, filename, subfolder, type]
                  additionalProperties: false
                  properties:
                    node: {type: string}
                    filename: {type: string}
                    subfolder: {type: string}
                    type: {type: string}
                    sha256: {type: string, description: "of the content, in hexadecimal; absent for results of 0.2.0-beta.2"}
                    size: {type: integer, description: in bytes}
    HistoryCategory: {enum: [failover, plan, eviction, slow_step, machine, model, prompt, access, other]}
    HistoryEntry:
      description: One occurrence, joined from its related events. Later events can complete it.
      type: object
      required: [id, time, count, category, level, title, events]
      additionalProperties: false
      properties:
        id: {type: string, description: sorts by time}
        time: {type: string, format: date-time}
        last_time: {type: string, format: date-time, description: of the last repeat}
        count: {type: integer, description: above 1 if repeats are folded into the entry}
        category: {$ref: "#/components/schemas/HistoryCategory"}
        level: {enum: [info, warning, error]}
        title: {type: string}
        cause: {type: string}
        outcome: {type: string}
        fix: {type: string}
        command: {type: string}
        machine: {type: string}
        deployment: {type: string}
        events:
          type: array
          description: the first 12, as `distorch events` prints them
          items:
            type: object
            required: [time, text]
            additionalProperties: false
            properties:
              time: {type: string, format: date-time}
              text: {type: string}
    HistoryPage:
      type: object
      required: [headline, troubles, entries, total, categories, machines, deployments]
      additionalProperties: false
      properties:
        headline: {type: string, description: "the last 24 hours, whatever the filters"}
        troubles: {type: array, items: {$ref: "#/components/schemas/Trouble"}}
        entries: {type: array, items: {$ref: "#/components/schemas/HistoryEntry"}}
        total: {type: integer, description: matching entries on all pages}
        next: {type: string, description: "`before` of the next page; absent on the last page"}
        categories:
          type: array
          description: entries by category, under the other filters
          items:
            type: object
            required: [category, count]
            additionalProperties: false
            properties:
              category: {$ref: "#/components/schemas/HistoryCategory"}
              count: {type: integer}
        machines: {type: array, items: {type: string}}
        deployments: {type: array, items: {type: string}}
    QualityVerdict:
      description: "`within` and `beyond` refer to the tolerance. `differs` means that no tolerance applies."
      enum: [identical, within, differs, beyond, not_finite]
    QualityVisibility:
      description: Whether the difference between images is visible. A report has that of its worst image.
      enum: [not_visible, slightly_visible, clearly_visible]
    QualityRendering:
      description: One prompt, sampled exactly and with a method. The times exclude loading, text encoding and decoding.
      type: object
      required: [state_bits, parallel_steps, exact_seconds, method_seconds, frames]
      additionalProperties: false
      properties:
        state_bits: {type: integer}
        parallel_steps: {type: boolean}
        exact_seconds: {type: number}
        method_seconds: {type: number}
        frames: {type: integer, description: "of the video or batch, including unmeasured ones"}
    QualityPreviews:
      description: JPEG files of a rendering's worst frame, in base64.
      type: object
      required: [exact, method, difference]
      additionalProperties: false
      properties:
        exact: {type: string}
        method: {type: string}
        difference: {type: string}
    QualitySummary:
      type: object
      required: [id, time, source, subject, reference, verdict, headline]
      additionalProperties: false
      properties:
        id: {type: string}
        time: {type: string, format: date-time}
        source: {enum: [run, compare]}
        subject: {type: string, description: "a deployment, file or folder"}
        reference: {type: string, description: "a device, file or folder"}
        verdict: {$ref: "#/components/schemas/QualityVerdict"}
        headline: {type: string}
        fix: {type: string}
        command: {type: string}
        visibility: {$ref: "#/components/schemas/QualityVisibility"}
        method: {type: string, description: "of a rendering, such as 3 state bits"}
    QualityReport:
      type: object
      required: [id, time, source, subject, reference, verdict, headline, axis, limit, compared, differing, worst, points]
      additionalProperties: false
      properties:
        id: {type: string}
        time: {type: string, format: date-time}
        source: {enum: [run, compare]}
        subject: {type: string, description: "a deployment, file or folder"}
        reference: {type: string, description: "a device, file or folder"}
        verdict: {$ref: "#/components/schemas/QualityVerdict"}
        headline: {type: string}
        fix: {type: string}
        command: {type: string}
        axis: {enum: [step, tensor], description: what a point is}
        limit: {type: string, description: the tolerance in one sentence}
        tolerance: {type: number, description: of the relative L2; 0 if no value may differ}
        compared: {type: integer, description: "steps or tensors; above 200, each point is the worst of its neighbours"}
        differing: {type: integer}
        worst: {type: integer, description: the index of the worst point}
        points: {type: array, items: {$ref: "#/components/schemas/QualityPoint"}}
        visibility: {$ref: "#/components/schemas/QualityVisibility"}
        method: {type: string, description: "of a rendering, such as 3 state bits"}
        thresholds: {type: string, description: of the visibility; present if all points are images}
        rendering: {$ref: "#/components/schemas/QualityRendering"}
        previews: {$ref: "#/components/schemas/QualityPreviews"}
        difference_gain: {type: integer, description: the factor by which the image of the difference is amplified}
    QualityPoint:
      description: A number that is not finite is absent.
      type: object
      required: [label, values, differing, identical, not_finite, not_finite_on_one_side, verdict]
      additionalProperties: false
      properties:
        label: {type: string}
        step: {type: integer}
        values: {type: integer}
        differing: {type: integer}
        identical: {type: boolean}
        max_error: {type: number}
        relative_l2: {type: number}
        psnr_db: {type: number}
        ssim: {type: number}
        not_finite: {type: integer, description: NaN or infinite values on the side that has more}
        not_finite_on_one_side: {type: integer}
        image: {type: boolean}
        worst_region_psnr_db: {type: number}
        visibility: {$ref: "#/components/schemas/QualityVisibility"}
        verdict: {$ref: "#/components/schemas/QualityVerdict"}
    Timeline:
      description: One step, measured or forecast. A device's many short waits within a forward are summed, and follow its computing.
      type: object
      required: [seconds, rows]
      additionalProperties: false
      properties:
        seconds: {type: number}
        coarse: {type: boolean, description: "a device reported no spans"}
        rows: {type: array, items: {$ref: "#/components/schemas/TimelineRow"}}
    TimelineRow:
      type: object
      required: [key, kind, name, pipeline, spans]
      additionalProperties: false
      properties:
        key: {type: string, description: equal in the forecast and the measurement of one plan}
        kind: {type: string, enum: [endpoint, device, copies, exchange, link]}
        name: {type: string}
        device: {type: string}
        pipeline: {type: integer}
        spans: {type: array, items: {$ref: "#/components/schemas/TimelineSpan"}}
    TimelineSpan:
      type: object
      required: [kind, forward, start_seconds, end_seconds]
      additionalProperties: false
      properties:
        kind: {type: string, enum: [queue, compute, wait_weights, wait_peer, transfer]}
        forward: {type: integer, description: index among the forwards of the row's pipeline}
        start_seconds: {type: number, description: "from the step's start, on the clock of the client's coordinator"}
        end_seconds: {type: number}
    Activity:
      description: A deployment's open run, or else its last one. Cond and uncond are one step.
      type: object
      required: [deployment, deployment_id, epoch, run, label, running, began, step, steps, progress, step_seconds, forecast_seconds, comparison, times]
      additionalProperties: false
      properties:
        deployment: {type: string}
        deployment_id: {type: string}
        epoch: {type: integer, description: of the plan that computed the last step}
        run: {type: string}
        label: {type: string}
        running: {type: boolean}
        began: {type: string, format: date-time}
        step: {type: integer, description: the number of finished steps}
        steps: {type: integer, description: 0 if the client did not send it}
        progress: {type: string, description: "such as: Step 13 of 20"}
        seconds_left: {type: number, description: from the end of the last step}
        ends_at: {type: string, format: date-time}
        step_seconds: {type: number, description: the median; 0 before the first step ends}
        forecast_seconds: {type: number, description: of a step of this run; 0 if the run is smaller than the planned size}
        comparison: {type: string, description: "such as: 3 % over the forecast"}
        headline: {type: string, description: "present if steps take at least 1.25 times their forecast; it replaces the headline of a ready deployment"}
        times:
          type: array
          description: the newest 300 steps
          items:
            type: object
            required: [step, seconds]
            additionalProperties: false
            properties:
              step: {type: integer, description: from 1}
              seconds: {type: number}
              cause: {type: string, description: why the step was slow}
        timeline: {$ref: "#/components/schemas/Timeline"}
        forecast_timeline: {$ref: "#/components/schemas/Timeline"}
        last: {$ref: "#/components/schemas/RunSummary"}
    RunSummary:
      description: The last finished run.
      type: object
      required: [label, steps, seconds, step_seconds, forwards_per_step, forecast_seconds, ended]
      additionalProperties: false
      properties:
        label: {type: string}
        steps: {type: integer}
        seconds: {type: number}
        step_seconds: {type: number}
        forwards_per_step: {type: integer}
        forecast_seconds: {type: number}
        ended: {type: string, format: date-time}
    ClientSummary:
      type: object
      required: [machines, models]
      additionalProperties: false
      properties:
        machines:
          type: array
          items:
            type: object
            required: [name, state, address, memories]
            additionalProperties: false
            properties:
              name: {type: string}
              state: {type: string}
              address: {type: string}
              condition: {enum: [unreachable, paused, gpu_unused, other_protocol], description: why it cannot help although it is registered}
              problems: {type: array, items: {$ref: "#/components/schemas/Finding"}, description: worst first}
              memories:
                type: array
                items:
                  type: object
                  required: [name, total_bytes, free_bytes, owners]
                  additionalProperties: false
                  properties:
                    name: {type: string, description: "a GPU's model, or RAM"}
                    total_bytes: {type: integer}
                    free_bytes: {type: integer}
                    owners:
                      type: array
                      items:
                        type: object
                        required: [kind, label, bytes]
                        additionalProperties: false
                        properties:
                          kind: {type: string}
                          label: {type: string}
                          deployment: {type: string}
                          bytes: {type: integer}
        models:
          type: array
          items:
            type: object
            required: [name, title, state_text, text, cached]
            additionalProperties: false
            properties:
              name: {type: string}
              title: {type: string}
              state_text: {type: string}
              text: {type: string}
              cached: {type: boolean, description: "POST /v1/free unloads it"}
              label: {type: string, description: "the title, with the role of a part"}
    DeploymentOverview:
      type: object
      required: [headline, troubles]
      additionalProperties: false
      properties:
        headline: {type: string}
        troubles: {type: array, items: {$ref: "#/components/schemas/Trouble"}}
    DeploymentAction:
      type: object
      required: [consequence, command]
      additionalProperties: false
      properties:
        consequence: {type: string}
        command: {type: string, description: "the command that does the same"}
    DeploymentLayout:
      type: object
      required: [summary, blocks, replicas]
      additionalProperties: false
      properties:
        summary: {type: string}
        blocks: {type: integer}
        replicas:
          type: array
          items:
            type: object
            required: [label, rows]
            additionalProperties: false
            properties:
              label: {type: string, description: "empty if there is one replica; above four, one entry stands for all of its shape"}
              rows:
                type: array
                items:
                  type: object
                  required: [machine, device, gpu, text, tokens, weights, lost, ranges]
                  additionalProperties: false
                  properties:
                    machine: {type: string}
                    device: {type: string}
                    gpu: {type: string}
                    text: {type: string}
                    tokens: {type: number, description: "fraction of the tokens that the device computes"}
                    weights: {type: number, description: "fraction of each block's weights that it holds"}
                    lost: {type: boolean}
                    ranges:
                      type: array
                      items:
                        type: object
                        required: [first_block, blocks, tier, text]
                        additionalProperties: false
                        properties:
                          first_block: {type: integer}
                          blocks: {type: integer}
                          tier: {enum: [device, donor, ram, remote, disk]}
                          text: {type: string}
    LiveDeployment:
      type: object
      required: [name, title, label, description, role, role_text, state, state_text, headline, troubles, machines, machines_text, progress, parts, unload, reasons, if_lost, upgrades, upgrades_note, searching]
      additionalProperties: false
      properties:
        name: {type: string}
        title: {type: string, description: "the name, or the model's file if a client chose the name"}
        label: {type: string, description: "the title, with the role if the model's parts could have equal titles"}
        description: {type: string}
        role: {type: string, description: "diffusion, text_encoder, vae or another part of a workflow"}
        role_text: {type: string}
        state: {enum: [placing, waiting, loading, recovering, ready, failed, infeasible, evicted]}
        state_text: {type: string}
        headline: {type: string}
        troubles: {type: array, items: {$ref: "#/components/schemas/Trouble"}}
        machines: {type: array, items: {type: string}}
        machines_text: {type: string}
        progress:
          type: array
          items:
            type: object
            required: [machine, text, done_bytes, total_bytes]
            additionalProperties: false
            properties:
              machine: {type: string}
              text: {type: string}
              done_bytes: {type: integer}
              total_bytes: {type: integer}
              left_seconds: {type: number}
        parts: {type: array, items: {type: string}, description: "the deployments of its encoders, VAEs and second model"}
        part_of: {type: string}
        unload: {$ref: "#/components/schemas/DeploymentAction"}
        layout: {$ref: "#/components/schemas/DeploymentLayout"}
        forecast:
          type: object
          required: [step_seconds, basis, basis_text]
          additionalProperties: false
          properties:
            step_seconds: {type: number}
            low_seconds: {type: number}
            high_seconds: {type: number}
            basis: {enum: [benchmarks, steps, simulated]}
            basis_text: {type: string}
        forecast_timeline: {$ref: "#/components/schemas/Timeline"}
        alone:
          type: object
          required: [fits, text]
          additionalProperties: false
          properties:
            fits: {type: boolean}
            machine: {type: string, description: "the fastest single machine"}
            step_seconds: {type: number}
            speedup: {type: number}
            text: {type: string}
        numerics: {type: string}
        reasons: {type: array, items: {type: string}}
        if_lost:
          type: array
          items:
            type: object
            required: [machines, continues, text]
            additionalProperties: false
            properties:
              machines: {type: string}
              continues: {type: boolean}
              text: {type: string}
        upgrades:
          type: array
          items:
            type: object
            required: [change, cost, step_seconds, saved]
            additionalProperties: false
            properties:
              change: {type: string}
              cost: {type: string}
              step_seconds: {type: number}
              saved: {type: number, description: "fraction of a step"}
        faster:
          type: object
          required: [step_seconds, machines, text]
          additionalProperties: false
          properties:
            step_seconds: {type: number}
            machines: {type: array, items: {type: string}}
            text: {type: string}
            take: {$ref: "#/components/schemas/DeploymentAction"}
        upgrades_note: {type: string, description: "why there are no upgrades, or what they compare with; may be empty"}
        searching: {type: boolean, description: "the forecast's range, the upgrades and the faster plan are still being computed"}
    WatchSnapshot:
      type: object
      required: [version, page, time, objects]
      additionalProperties: false
      properties:
        version: {type: string, description: the coordinator's version}
        page: {type: string, description: the digest of the page that the coordinator serves}
        time: {type: string, format: date-time, description: the coordinator's clock}
        objects: {$ref: "#/components/schemas/Objects"}
    WatchChange:
      type: object
      required: [time, objects, removed]
      additionalProperties: false
      properties:
        time: {type: string, format: date-time}
        objects: {$ref: "#/components/schemas/Objects"}
        removed: {type: object, additionalProperties: {type: array, items: {type: string}}, description: ids by kind}
    SignInCode:
      type: object
      required: [code, scopes, expires, origins, phone_urls]
      additionalProperties: false
      properties:
        code: {type: string, description: "It follows # in the link."}
        scopes: {type: array, items: {$ref: "#/components/schemas/Scope"}}
        expires: {type: string, format: date-time}
        origins: {type: array, items: {type: string}, description: the setting page.origins}
        phone_urls: {type: array, items: {type: string}, description: where page.listen is reached}
    Session:
      type: object
      required: [name, token, scopes, expires]
      additionalProperties: false
      properties:
        name: {type: string, description: the name that `distorch token revoke` takes}
        token: {type: string}
        scopes: {type: array, items: {$ref: "#/components/schemas/Scope"}}
        expires: {type: string, format: date-time}
    Invite:
      type: object
      required: [id, expires, systems, troubles, checks]
      additionalProperties: false
      properties:
        id: {type: string}
        expires: {type: string, format: date-time}
        systems: {type: array, items: {$ref: "#/components/schemas/InviteSystem"}}
        troubles: {type: array, items: {$ref: "#/components/schemas/Trouble"}, description: why other machines cannot use it}
        checks: {type: array, items: {$ref: "#/components/schemas/Trouble"}, description: what to check if no machine appears}
    InviteSystem:
      type: object
      required: [id, name, shell, join, note]
      additionalProperties: false
      properties:
        id: {enum: [windows, linux, macos, docker]}
        name: {type: string}
        shell: {type: string, description: where the commands are pasted}
        prepare: {type: string, description: how to get the file that the install command needs}
        install: {type: string, description: the command that installs distorch}
        join: {type: string, description: the command that joins. It contains the token.}
        note: {type: string}
    InviteStatus:
      type: object
      required: [state, expires]
      additionalProperties: false
      properties:
        state: {enum: [waiting, joined, expired]}
        machine: {type: string, description: the name of the machine that joined}
        expires: {type: string, format: date-time}
    Cluster:
      type: object
      required: [headline, troubles, machines, registered, coordinators, link_summary, all_links, omitted_links]
      additionalProperties: false
      properties:
        headline: {type: string}
        troubles: {type: array, items: {$ref: "#/components/schemas/Trouble"}}
        machines: {type: integer}
        registered: {type: integer, description: machines that are neither missing nor measuring}
        coordinators: {type: array, items: {type: object, required: [name, version, leader, reachable], additionalProperties: false, properties: {name: {type: string}, version: {type: string}, leader: {type: boolean}, reachable: {type: boolean}}}}
        link_summary: {type: string}
        all_links: {type: boolean, description: "false above 12 machines: only links in use are listed"}
        omitted_links: {type: integer, description: links in use beyond the 132 slowest}
    Machine:
      description: A node. One that is missing or measuring has no devices.
      type: object
      required: [name, id, state, devices, unused_gpus, model_files, deployments, quarantines]
      additionalProperties: false
      properties:
        name: {type: string}
        id: {type: string}
        state: {enum: [ready, cordoned, draining, unresponsive, measuring, missing]}
        since: {type: string, format: date-time, description: when it went missing or began to measure}
        address: {type: string}
        version: {type: string}
        platform: {type: string}
        engine: {type: string}
        labels: {type: object, additionalProperties: {type: string}}
        hardware: {type: string, description: "its GPUs, such as 2 × RTX 4090, or CPU only"}
        nic_bytes_per_second: {type: number, description: the rate of its fastest measured link}
        devices: {type: array, items: {$ref: "#/components/schemas/MachineDevice"}}
        unused_gpus: {type: array, items: {type: object, required: [name, reason], additionalProperties: false, properties: {name: {type: string}, reason: {type: string}}}}
        ram: {$ref: "#/components/schemas/Memory"}
        model_files: {type: integer}
        deployments: {type: array, items: {type: string}, description: with stages or offloaded blocks on it}
        quarantines: {type: array, items: {type: string}, description: the reasons}
        condition: {enum: [unreachable, paused, gpu_unused, other_protocol], description: why it cannot help although it is registered}
        problems: {type: array, items: {$ref: "#/components/schemas/Finding"}, description: worst first}
        direct_jobs: {enum: [accepted, not_allowed, no_comfyui], description: "whether it runs the jobs of any client; absent while it is missing or measuring"}
    MachineDevice:
      type: object
      required: [name, model, kind, in_ram, deployments]
      additionalProperties: false
      properties:
        name: {type: string}
        model: {type: string}
        kind: {type: string, description: "cpu, cuda, rocm, xpu, mps or sim"}
        simulated: {type: boolean}
        in_ram: {type: boolean, description: it computes in the machine's RAM and has no memory of its own}
        memory: {$ref: "#/components/schemas/Memory"}
        flops_per_second: {type: number, description: its best measured rate of matrix products}
        utilisation: {type: number, minimum: 0, maximum: 1, description: the part of the last 10 s spent computing forwards; absent if unknown}
        deployments: {type: array, items: {type: string}, description: that compute on it}
        child:
          description: The process that computes a client's jobs on it. An older agent reports none.
          type: object
          required: [client, working]
          additionalProperties: false
          properties:
            client: {type: string}
            working: {type: boolean, description: it has a job}
    Memory:
      description: The owners' bytes and free_bytes add up to total_bytes, which is the memory that the agent manages.
      type: object
      required: [total_bytes, free_bytes, owners]
      additionalProperties: false
      properties:
        total_bytes: {type: integer}
        free_bytes: {type: integer}
        allocatable_bytes: {type: integer, description: the part that plans may use}
        owners: {type: array, items: {$ref: "#/components/schemas/MemoryOwner"}}
    MemoryOwner:
      type: object
      required: [kind, bytes]
      additionalProperties: false
      properties:
        kind: {enum: [deployment, evicted, donated, lent, others, agent, reserve]}
        name: {type: string, description: "the deployment, for the first three kinds"}
        bytes: {type: integer, description: "for a deployment, the larger of planned and used, as far as the other owners leave that much"}
        planned_bytes: {type: integer}
        used_bytes: {type: integer, description: "absent if unknown; deployments on one device share its account in proportion to their plans"}
        includes_child: {type: boolean, description: "for others: the GPU has a child for ComfyUI jobs, whose memory is counted here"}
    Link:
      type: object
      required: [from, to, bytes_per_second, latency_seconds, measured, deployments, waits]
      additionalProperties: false
      properties:
        from: {type: string}
        to: {type: string}
        bytes_per_second: {type: number, description: 0 if unknown}
        latency_seconds: {type: number, description: one way}
        measured: {type: boolean, description: "in either direction; otherwise estimated from the machines' other links"}
        deployments: {type: array, items: {type: string}, description: that send over it}
        waits: {type: array, description: plans that are forecast to wait for it for at least a tenth of a forward, items: {type: object, required: [deployment, share], additionalProperties: false, properties: {deployment: {type: string}, share: {type: number}}}}
    CachedCopies:
      type: object
      required: [copies, problems]
      additionalProperties: false
      properties:
        copies: {type: array, items: {$ref: "#/components/schemas/CachedCopy"}}
        problems: {type: array, items: {type: string}, description: one for each machine that did not answer}
    CachedCopy:
      type: object
      required: [node, node_name, node_id, name, id, state, state_text, total_bytes, copied_bytes, disk_bytes, in_use]
      additionalProperties: false
      properties:
        node: {type: string}
        node_name: {type: string}
        node_id: {type: string}
        name: {type: string}
        id: {type: string}
        state: {type: string, enum: [complete, copying, partial, failed]}
        state_text: {type: string}
        total_bytes: {type: integer}
        copied_bytes: {type: integer}
        disk_bytes: {type: integer}
        last_used: {type: string, format: date-time}
        in_use: {type: boolean, description: a deployment on the machine uses it}
        error: {type: string, description: why the background copy failed}
    Cordoned:
      type: object
      required: [machine, remaining]
      additionalProperties: false
      properties:
        machine: {type: string}
        remaining: {type: array, items: {type: object, required: [deployment], additionalProperties: false, properties: {deployment: {type: string}, reason: {type: string, description: why it fits nowhere else}}}}
    Diagnosis:
      type: object
      required: [summary, findings, skipped]
      additionalProperties: false
      properties:
        summary: {type: string}
        findings: {type: array, items: {$ref: "#/components/schemas/Finding"}, description: worst first}
        skipped: {type: array, items: {type: string}, description: machines that were running or loading a model}
    Finding:
      type: object
      required: [severity, check, text]
      additionalProperties: false
      properties:
        severity: {enum: [broken, warning, note, ok]}
        check: {type: string}
        machine: {type: string, description: absent for a finding about the cluster}
        subject: {type: string}
        text: {type: string}
        fix: {type: string}
    Trouble:
      type: object
      required: [level, what, fix]
      additionalProperties: false
      properties:
        level: {enum: [warning, error]}
        what: {type: string}
        fix: {type: string}
        command: {type: string, description: a command that performs or begins the fix}
        href: {type: string, description: an address in the page}
        code: {type: string, description: "why prompts cannot advance, as in a prompt's reason"}
        prompts: {type: integer, description: prompts that cannot advance}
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
            code: {enum: [bad_request, unauthenticated, forbidden, not_found, timeout, conflict, missing_blobs, missing_state, unplaced, out_of_memory, too_large, quota_exceeded, no_space, canceled, busy, unavailable, paused, deadline, internal, not_allowed, no_comfyui, old_agent, file_unavailable, no_worker_yet]}
            message: {type: string, minLength: 1}
            details: {type: object, properties: {fault: {$ref: "#/components/schemas/Fault"}}}
    Fault:
      description: Why a model does not run on a node that is reachable.
      type: object
      required: [stage, node, cause, final]
      additionalProperties: false
      properties:
        stage: {enum: [copy, load, compute, memory, device, ram, plan]}
        device: {type: string, description: "the node's GPU that lacks RAM, with the stage ram"}
        node: {type: string, description: "its name; empty if no single node is at fault"}
        node_name: {type: string, description: "the same as node, as all answers call it"}
        node_id: {type: string, description: empty if it is not known}
        cause: {type: string, description: "the node's own error"}
        final: {type: boolean, description: "the coordinator has retried it, and the same request would fail again"}
    AgentError:
      type: object
      required: [time, node, level, text, count]
      additionalProperties: false
      properties:
        time: {type: string, format: date-time, description: "of its latest occurrence, by the node's clock"}
        node: {type: string}
        node_name: {type: string}
        node_id: {type: string}
        level: {enum: [warn, error]}
        text: {type: string}
        count: {type: integer, description: how often the log has it}
        traceback: {type: string, description: "of the PyTorch worker's exception, or its last output before a crash"}
    CopyProgress:
      type: object
      required: [total_bytes, copied_bytes, seconds_left]
      additionalProperties: false
      properties:
        total_bytes: {type: integer, description: 0 if nothing is copied}
        copied_bytes: {type: integer}
        seconds_left: {type: number, description: 0 if unknown}
        error: {type: string, description: of a copy that waits for its retry}
    About:
      type: object
      required: [version, protocol, node_protocol, cluster, client, limits]
      additionalProperties: false
      properties:
        version: {type: string}
        protocol: {const: 1}
        node_protocol: {type: integer, description: the protocol number between nodes}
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
          required: [forward_bytes, blob_bytes, store_bytes, memory_bytes, forwards, runs, connections, bundled_inputs]
          additionalProperties: false
          properties:
            forward_bytes: {type: integer, description: maximum size of a forward's body}
            blob_bytes: {type: integer, description: maximum size of one blob}
            store_bytes: {type: integer, description: maximum size of all blobs; the least recently used are evicted}
            memory_bytes: {type: integer, description: maximum size of all request bodies in memory}
            forwards: {type: integer, description: maximum concurrent forwards; one client may use half}
            runs: {type: integer, description: maximum open runs; the least recently used idle run is evicted}
            connections: {type: integer, description: maximum concurrent connections; one address may use a quarter}
            bundled_inputs: {type: integer, description: maximum inputs in the bundle of a recorded forward}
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
        committable_bytes: {type: integer, description: "the further memory that Windows can commit now, if the calling client has reported the node as one of its own machine"}
        pinnable_bytes: {type: integer, description: the RAM that its agent may pin; absent without a limit}
        coordinator_host: {type: string, description: "the host name, if the node runs in the process of the answering coordinator"}
        condition: {type: string, description: "why the node cannot help: unreachable, paused, gpu_unused or other_protocol"}
        version: {type: string, description: the version of its agent}
        direct_jobs: {enum: [accepted, not_allowed, no_comfyui], description: "whether it runs the jobs of the calling client; absent for an older agent"}
        confines_guests: {type: boolean, description: "its system can limit the native reads of a guest child"}
        allows_all_nodes: {type: boolean, description: "its owner lets jobs use the nodes of all installed packs"}
        link:
          description: Its network, once that has been measured.
          type: object
          required: [bytes_per_second, latency_seconds]
          additionalProperties: false
          properties: {bytes_per_second: {type: number}, latency_seconds: {type: number, description: one way}}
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
              uuid: {type: string, description: the GPU's identity in every program; its number may differ}
              kind: {type: string}
              model: {type: string}
              memory: {type: integer, description: bytes that distorch may use}
              free: {type: integer, description: bytes of that memory that no plan uses}
              class: {type: array, items: {type: string}, description: numerics classes}
              emulated_dtypes: {type: array, items: {type: string}, description: 16-bit dtypes that the device multiplies slowly or wrongly}
              driver: {type: string, description: "the version of its driver, if the agent reports one"}
              lost: {type: string, description: why the device is no longer used}
              integrated: {type: boolean, description: a GPU in the processor of a node that also has a discrete GPU}
              other_use: {type: string, description: "gpu_busy or comfyui while a game or another ComfyUI uses the GPU"}
              slot_bytes_per_second: {type: number, description: "the measured rate of copies between it and shared RAM, in the slower direction"}
    Model:
      type: object
      required: [id, name, architecture, variant, bytes, blocks, dtype, problem, holders]
      properties:
        id: {type: string}
        name: {type: string, description: "the file name, with folders if different files have the same name"}
        architecture: {type: string}
        variant: {type: string}
        bytes: {type: integer}
        blocks: {type: integer}
        dtype: {type: string, description: the default compute dtype}
        problem: {type: string, description: why the model cannot be deployed; empty if it can}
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
        reference_methods: {type: array, items: {type: string}, description: "how reference latents may be placed: ref_method in dims is an index into this list"}
        references_asked: {type: boolean, description: "whether ComfyUI's own model makes no use of reference latents unless a method is named"}
        other_reference_method: {type: string, description: "the method that is used for a name that is not in reference_methods; empty if such names are refused"}
        unsupported_reference_methods: {type: array, items: {type: string}, description: "methods that ComfyUI implements for this model and the cluster refuses"}
        any_pooled: {type: boolean, description: "whether y may be wider than the model takes it, and is sent as zeros if the text encoder returns none"}
        connected_text_width: {type: integer, description: "the width of text that has passed the family's text connectors, or 0 if it has none; such text goes into connected_context if the model has that input, and into context otherwise"}
        unread: {type: array, items: {type: string}, description: "inputs that ComfyUI gives such a model, which makes no use of them"}
        prepares: {type: array, items: {type: string}, description: "methods of ComfyUI's class of the model that preprocess its text; the cluster runs them, so a client passes the text through unchanged"}
        unpadded: {type: boolean, description: "whether the text comes without the rows that ComfyUI's attention_mask marks as padding"}
        unet_config: {type: object, additionalProperties: {type: integer}, description: "this model's values for the settings that ComfyUI's detection assumes for the family"}
        pair:
          type: object
          description: "the ids of two models that are used in turn, matched by their file names"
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
        step_inputs: {type: array, items: {type: string}, description: "the inputs that a client sends with every forward in addition to x and timestep, if it has them, by their names in ComfyUI's conditions and transformer_options; a name also covers the names that continue it after a dot"}
        tensors:
          type: array
          items:
            type: object
            required: [name, shape, dtype]
            additionalProperties: false
            properties: {name: {type: string}, shape: {type: array, items: {type: integer}}, dtype: {type: string}}
    Spec:
      type: object
      description: A spec has either a model and a workload, or recorded graphs.
      additionalProperties: false
      properties:
        model: {type: string, description: id or name}
        recorded:
          type: object
          description: "Asks for a deployment that admits recorded graphs, which name its files. It needs the scope record. Of the workload, only in_flight is used."
          required: [part]
          additionalProperties: false
          properties:
            part: {$ref: "#/components/schemas/Part"}
            graphs: {type: array, maxItems: 8, description: the blobs of 1 to 8 graphs; absent in answers, items: {$ref: "#/components/schemas/Digest"}}
        workload:
          type: object
          description: "The largest request: the model's dimensions (width, height, text_tokens, batch, ref0_width, attention_mask, ...) and in_flight."
          additionalProperties: {type: integer}
        dtype: {enum: ["", f32, bf16, f16]}
        virtual_vram: {type: integer, minimum: 0, description: bytes of blocks to offload from the compute devices}
        allocation: {type: string}
        compat: {enum: ["", distorch2]}
        fit: {enum: ["", fallback, strict]}
        storage: {enum: ["", fp8]}
        compute: {enum: ["", int8]}
        precision: {enum: ["", comfyui, exact, fastest], description: "Which GPU kernels are used. comfyui: the arithmetic that ComfyUI would use for this file on this GPU. fastest: the fastest kernels that passed their trial. exact or empty: the reference arithmetic."}
        kernels: {type: string, description: "Kernels that override the precision, such as attention=int8,norm=reference. The value reference turns a role's kernel off. The value fastest uses it on the devices where it passed the trial."}
        rebalance: {enum: ["", never, idle, live], description: "When a faster plan replaces a working one. idle: while the deployment is unused. live: also between two steps. Empty: like idle, but only if images stay identical."}
        numerics: {enum: ["", any, tokens, one], description: "Which numerical differences are allowed. tokens: also sequence parallelism whose output differs from a single device's. any: also such tensor parallelism. one: all blocks have one numerics class. Empty: a plan gives identical output in every run."}
        split: {enum: ["", layers, tokens, tensor, sums], description: "How the model is split. layers: pipeline parallelism, in which each device has its own blocks. tokens: sequence parallelism. tensor: tensor parallelism, on one node or several. sums: tensor parallelism with partial sums, which changes the output slightly. Empty: the fastest split with identical output."}
        state_bits: {type: integer, description: "2, 3 or 4: sequence-parallel nodes exchange the hidden state in so many bits instead of K and V, which changes the output. 0: off. It is refused with kv, tensor parallelism and recorded models."}
        causal: {type: boolean, description: "Runs the causal variant of a WAN whose file lacks the metadata causal_ar. The workload of a causal model also has sink, window and caches. It is refused for other families."}
        kv: {enum: ["", int8], description: "int8: sequence-parallel nodes exchange K and V in 8 bits, which halves the traffic and changes the output. Empty: unquantised."}
        objective: {type: string, pattern: "^(|latency|pair|throughput|batch=[0-9]+)$", description: "What to optimise: one forward (latency), the two forwards of a step with guidance (pair), a queue (throughput), or N images at once (batch=N). Empty: one step of the model as it is commonly used."}
        reserve: {type: integer, minimum: 0, description: bytes kept free on every device}
        excludes: {type: array, items: {type: string}, description: NODE or NODE/DEVICE}
        loras:
          type: array
          description: LoRA files on the nodes; a client's own LoRAs are named in its forwards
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
        step_seconds: {type: number, description: the time that the deployment's objective minimises}
        pair_seconds: {type: number, description: "cond and uncond, both in flight"}
        compute_seconds: {type: number}
        expand_seconds: {type: number, description: "time to dequantise weights that compute does not hide"}
        hop_seconds: {type: number}
        waiting_seconds: {type: number}
        load_seconds: {type: number}
        switch_seconds: {type: number, description: time to switch from the other model of a pair}
        forward_seconds: {type: number, description: time of a single forward}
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
      description: A device that runs a stage, alone or in a group.
      type: object
      required: [node, node_name, node_id, device, numerics_class, slots, ring, compute_seconds, expand_seconds, stream_seconds, load_seconds, peak_bytes, address]
      properties:
        node: {type: string, description: its name}
        node_name: {type: string}
        node_id: {type: string}
        device: {type: string}
        numerics_class: {type: string}
        slots: {type: integer, description: staging buffers for dequantisation}
        ring: {type: integer, description: staging buffers for offloaded blocks}
        compute_seconds: {type: number, description: per forward}
        expand_seconds: {type: number, description: "time to dequantise weights that compute does not hide"}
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
        without: {type: array, description: token streams for which the member has no weights, items: {type: string}}
        tiers: {type: array, description: of its own blocks, items: {$ref: "#/components/schemas/Tier"}}
    Stage:
      allOf: [{$ref: "#/components/schemas/Seat"}]
      type: object
      required: [class, pipeline, first_block, blocks, head, tail, stored, stall_seconds, hop_seconds, host_peak_bytes, tiers]
      unevaluatedProperties: false
      properties:
        class: {type: string, description: older name of numerics_class}
        pipeline: {type: integer, description: "index of the pipeline, from 0; each pipeline has the whole model"}
        first_block: {type: integer}
        blocks: {type: integer}
        head: {type: boolean}
        tail: {type: boolean}
        stored: {type: boolean, description: weights stay in the file's format in memory}
        stall_seconds: {type: number, description: the part of stream_seconds that compute does not hide}
        hop_seconds: {type: number, description: to the next stage or the endpoint}
        host_peak_bytes: {type: integer, description: "peak RAM, for a device with its own memory"}
        kept_bytes: {type: integer, description: "device memory for the step cache, used only while it is otherwise free"}
        storage: {type: string}
        kernels: {type: string, description: "the fused kernels that the stage runs, such as attention=int8,int8=kitchen"}
        split: {type: string, description: how the members split the stage}
        exchange: {type: string, description: which tensors the members exchange}
        kv: {type: string, description: "int8: the members exchange K and V in 8 bits"}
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
        sums: {type: boolean, description: the ranks add partial sums}
        tiers:
          type: array
          description: the locations of the offloaded blocks
          items: {$ref: "#/components/schemas/Tier"}
    Deployment:
      type: object
      required: [name, state, message, client, epoch, generation, spec, plan, forecast, numerics, loras, loaded_bytes, total_bytes]
      additionalProperties: false
      properties:
        name: {type: string}
        state: {enum: [placing, loading, ready, failed, infeasible, evicted, waiting]}
        location: {enum: [gpu, ram, unloaded], description: the memory that holds a client's deployment}
        message: {type: string}
        client: {type: string, description: "the client that created it; empty for an operator"}
        epoch: {type: integer}
        generation: {type: integer}
        spec: {$ref: "#/components/schemas/Spec"}
        model_id: {type: string}
        recorded:
          type: object
          description: absent if the deployment runs a hand-written graph
          required: [part, files]
          additionalProperties: false
          properties:
            part: {$ref: "#/components/schemas/Part"}
            files:
              type: array
              items:
                type: object
                required: [id, name]
                additionalProperties: false
                properties: {id: {type: string}, name: {type: string}, uploaded: {type: boolean, description: the id is the SHA-256 of a client's blob}}
            blocks: {type: array, description: the names of the blocks in order; absent in the list of deployments, items: {type: string}}
        content: {type: string, description: "hash of the model's file; empty if it was not known when it was placed"}
        replaced: {type: boolean, description: one of its files was replaced after it was deployed}
        fault: {$ref: "#/components/schemas/Fault"}
        plan:
          type: array
          description: with the field names of `distorch status -o json`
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
        comfyui_alone:
          description: The forecast for ComfyUI without distorch, on the GPU where it is fastest. It is absent if no node has a GPU.
          type: object
          required: [fits]
          properties:
            fits: {type: boolean, description: some PC has enough memory}
            node_name: {type: string}
            device: {type: string}
            step_seconds: {type: number}
            kernels: {type: string}
            speedup: {type: number, description: "step_seconds divided by the plan's"}
            advice: {type: string, description: present if the plan is not faster}
        notes: {type: array, description: "remarks on the plan, for people", items: {type: string}}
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
        loading_detail: {type: string, description: "for people: the failover or the download that it waits for"}
        seconds_left: {type: number, description: "the forecast time until its weights are read, or until the runs that it waits for end; 0 if unknown"}
        unready_nodes: {type: array, items: {type: string}, description: the nodes whose replicas a ready deployment runs without}
        second: {type: string, description: "of a pair: the deployment of its second model, which comes and goes with this one"}
        first: {type: string, description: "of a pair's second deployment: the first one"}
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
        forward_seconds: {type: number, description: "the part spent in the cluster, from the first stage's input to the last stage's output"}
        queued_seconds: {type: number, description: "the part of forward_seconds spent waiting for a slot"}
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
        device: {type: string, description: name or UUID}
        bytes: {type: integer, minimum: 0, description: total bytes to leave free}
        seconds: {type: number, minimum: 0, description: time after which the memory is taken back; 0 means only on restore}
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
        took_s: {type: number, description: older name of took_seconds}
        left_s: {type: number, description: older name of left_seconds}
    PlannerQuestion:
      type: object
      description: Every field is optional. An answer repeats the question with the defaults filled in.
      additionalProperties: false
      properties:
        stage: {$ref: "#/components/schemas/PlannerStage"}
        live: {type: boolean, description: start from this cluster and its measured rates}
        cluster_file: {type: string, description: start from the text of a cluster file}
        machines: {type: array, maxItems: 128, items: {$ref: "#/components/schemas/PlannerMachine"}, description: "default: all machines of the cluster or the file"}
        network: {type: string, description: "the id of a network for all machines. Default: existing machines keep their own, and new ones get that of the fastest existing machine or else 1gbps."}
        comfyui: {type: string, description: "the name of the machine on which ComfyUI runs; default: as in the cluster or the file, or else the first"}
        model: {type: string, description: "the id of a published model; default: flux1-dev"}
        cluster_model: {type: string, description: "the id of a model of this cluster, which replaces model"}
        checkpoint: {$ref: "#/components/schemas/PlannerCheckpoint"}
        format: {type: string, description: "the id of a format of the weights; default: bf16 for a published model, and otherwise the file's"}
        precision: {type: string, description: "the id of a precision; default: comfyui"}
        width: {type: integer, minimum: 0}
        height: {type: integer, minimum: 0}
        frames: {type: integer, minimum: 0, description: absent in the answer for a model of images}
        text_tokens: {type: integer, minimum: 0, description: "the length of the prompt; by default the usual one of the model"}
        steps: {type: integer, minimum: 0}
        guidance: {type: boolean, description: a step runs the negative prompt as well (CFG above 1)}
        stream: {type: boolean, description: "Forecast a stream of the model's causal variant. frames are then those of one chunk, and precision and stage have no effect."}
        sink: {type: integer, minimum: 0, description: "of a stream: the first latent frames, which the cache never evicts; default: 3"}
        window: {type: integer, minimum: 0, description: "of a stream: the latest latent frames in the cache; default: 9"}
    PlannerStage: {enum: [plan, splits, networks, upgrades], description: "The part of the answer to compute. The default is plan, which is the fastest."}
    StreamForecast:
      type: object
      description: The forecast of a stream, as `distorch plan --stream -o json` prints it.
      required: [model, decoder, dtype, workload, steps, playback_fps, ordinary]
      additionalProperties: false
      properties:
        model: {type: string}
        decoder: {type: string}
        dtype: {type: string}
        workload: {type: string}
        steps: {type: integer}
        playback_fps: {type: number, description: the rate of real time}
        ordinary: {$ref: "#/components/schemas/StreamPlan"}
        step_pipeline: {$ref: "#/components/schemas/StreamPlan"}
        no_step_pipeline: {type: string, description: why the step pipeline does not fit}
    StreamPlan:
      type: object
      required: [samplers, decoder, fps, first_frame_seconds, real_time, changes_output]
      additionalProperties: false
      properties:
        samplers: {type: array, items: {$ref: "#/components/schemas/StreamPart"}}
        standby: {$ref: "#/components/schemas/StreamPart"}
        decoder: {$ref: "#/components/schemas/StreamPart"}
        fps: {type: number, description: "with full caches, including decoding and transfers"}
        first_frame_seconds: {type: number, description: from the end of loading}
        real_time: {type: boolean}
        changes_output: {type: boolean}
        notes: {type: array, items: {type: string}}
    StreamPart:
      type: object
      required: [role, nodes, first_step, steps, caches, forward_seconds, peak_bytes]
      additionalProperties: false
      properties:
        role: {type: string}
        nodes: {type: array, items: {type: string}}
        first_step: {type: integer, description: counted from 0}
        steps: {type: integer}
        caches: {type: integer}
        forward_seconds: {type: number, description: including transfers}
        peak_bytes: {type: integer, description: of all its compute devices}
    PlannerMachine:
      type: object
      required: [name, gpus]
      additionalProperties: false
      properties:
        name: {type: string}
        existing: {type: boolean, description: the machine of this name in the cluster or the file}
        gpus: {type: array, maxItems: 64, items: {$ref: "#/components/schemas/PlannerGPU"}}
        ram_bytes: {type: integer, minimum: 0, description: "default: 32 GiB. Of an existing machine it is the RAM that plans may use."}
    PlannerGPU:
      type: object
      description: Give device, or existing, or the name and three figures of a GPU that the catalogue lacks.
      additionalProperties: false
      properties:
        device: {type: string, description: the id of a GPU of the catalogue}
        existing: {type: string, description: "a device of an existing machine, such as cuda:0; name and memory_bytes then only describe it"}
        name: {type: string}
        memory_bytes: {type: integer, minimum: 0}
        tflops: {type: number, minimum: 0, description: "dense bf16 or f16 TFLOP/s, with sums in f32"}
        bandwidth_bytes_per_second: {type: number, minimum: 0, description: memory bandwidth}
    PlannerCheckpoint:
      type: object
      description: A safetensors or GGUF file, which replaces model. Begin without parts, and add those that an answer lists under read. Answers leave it out of their questions.
      required: [name, size_bytes, parts]
      additionalProperties: false
      properties:
        name: {type: string}
        size_bytes: {type: integer, minimum: 0}
        parts:
          type: array
          items:
            type: object
            required: [offset, data]
            additionalProperties: false
            properties:
              offset: {type: integer, minimum: 0}
              data: {type: string, description: base64}
    PlannerAnswer:
      type: object
      required: [stage, question, read, title, noun, fits, headline, troubles, splits, options, cluster_file, command]
      additionalProperties: false
      properties:
        stage: {$ref: "#/components/schemas/PlannerStage"}
        question: {$ref: "#/components/schemas/PlannerQuestion"}
        read:
          type: array
          description: If not empty, nothing was planned. Add these ranges of the checkpoint to its parts and ask again.
          items:
            type: object
            required: [offset, bytes]
            additionalProperties: false
            properties:
              offset: {type: integer}
              bytes: {type: integer}
        title: {type: string, description: the model and the number of machines}
        noun: {enum: [image, video]}
        fits: {type: boolean}
        headline: {type: string, description: the answer of this stage in a sentence or two}
        troubles: {type: array, items: {$ref: "#/components/schemas/Trouble"}}
        forecast: {$ref: "#/components/schemas/PlannerForecast"}
        stream: {$ref: "#/components/schemas/StreamForecast"}
        comparison: {$ref: "#/components/schemas/PlannerComparison"}
        shortfall:
          type: object
          description: in the stage plan, if the model does not fit
          required: [weight_bytes, offered_bytes, short_bytes, machine]
          additionalProperties: false
          properties:
            weight_bytes: {type: integer}
            offered_bytes: {type: integer, description: memory that all machines have for weights}
            short_bytes: {type: integer, description: this much more memory on machine would suffice; 0 if unknown}
            machine: {type: string}
        plan: {type: object, description: "The output of the command with -o json (plan.schema.json), in the stage splits. The stage plan has it without verdict and queue."}
        splits: {type: array, items: {$ref: "#/components/schemas/PlannerSplit"}, description: in the stage splits}
        options:
          type: array
          description: In the stage networks, each network from the slowest on. In the stage upgrades, the changes that help most, best first. In the stage plan, changes that make the model fit, smallest first.
          items: {$ref: "#/components/schemas/PlannerOption"}
        cluster_file: {type: string, description: the text to save as cluster.yaml}
        command: {type: string, description: the command that gives the same answer from that file}
    PlannerForecast:
      type: object
      description: in the stage plan, if the model fits
      required: [kind, step_seconds, low_seconds, high_seconds, image_seconds, measured, basis, memory, notes]
      additionalProperties: false
      properties:
        kind: {enum: [one_host, layers, tokens, tensor, replicas, mixed]}
        step_seconds: {type: number}
        low_seconds: {type: number}
        high_seconds: {type: number}
        image_seconds: {type: number, description: "all steps, without loading, text encoder and VAE"}
        measured: {type: boolean, description: all rates that the plan uses were measured}
        basis: {type: string, description: a sentence that says where the rates come from}
        notes: {type: array, items: {type: string}}
        memory:
          type: array
          description: each device that computes
          items:
            type: object
            required: [machine, device, name, used_bytes, total_bytes, offloaded_bytes]
            additionalProperties: false
            properties:
              machine: {type: string}
              device: {type: string}
              name: {type: string, description: "such as RTX 3090"}
              used_bytes: {type: integer}
              total_bytes: {type: integer}
              offloaded_bytes: {type: integer, description: "weights in RAM, on disk or on another device"}
    PlannerComparison:
      type: object
      description: One ComfyUI with the cluster against ComfyUI alone. It is the verdict's comparison, whose further fields docs/schema/plan.schema.json describes.
      required: [text, comfyui_node, speedup, queue_speedup, keep_in_comfyui, distorch]
      properties:
        text: {type: string}
        comfyui_node: {type: string}
        speedup: {type: number, description: "of one whole image; 0 if ComfyUI alone cannot run it"}
        queue_speedup: {type: number}
        keep_in_comfyui: {type: array, items: {enum: [text_encoder, diffusion, vae]}, description: the parts that are faster inside ComfyUI}
        distorch: {$ref: "#/components/schemas/PlannerImageTimes"}
        comfyui_alone: {$ref: "#/components/schemas/PlannerImageTimes"}
        comfyui_alone_unknown: {type: boolean, description: "comfyui_alone is absent because there is no forecast for ComfyUI's machine"}
        approximations: {type: array, items: {$ref: "#/components/schemas/PlannerApproximation"}, description: only in the stage splits}
    PlannerApproximation:
      type: object
      description: A method that changes the output and makes one whole image faster.
      required: [method, title, image_seconds, speedup, enable, compare]
      properties:
        method: {enum: [coded_state, parallel_steps]}
        title: {type: string}
        image_seconds: {type: number}
        speedup: {type: number, description: "over ComfyUI alone; 0 if that cannot run it"}
        enable: {type: string, description: how to turn the method on}
        compare: {type: string, description: how to see the difference}
    PlannerImageTimes:
      type: object
      required: [image_seconds, queue_image_seconds]
      properties:
        image_seconds: {type: number, description: "with loading, text encoder and VAE if their sizes are known"}
        queue_image_seconds: {type: number, description: for each image of a long queue from one ComfyUI}
    PlannerSplit:
      type: object
      required: [kind, title, detail, fits, best, step_seconds, image_seconds, queue_step_seconds, queue_image_seconds, machines]
      additionalProperties: false
      properties:
        kind: {enum: [comfyui, one_host, layers, tokens, tensor, replicas, mixed]}
        title: {type: string}
        detail: {type: string, description: "how it works, or why it is not possible"}
        fits: {type: boolean, description: the times are 0 otherwise}
        best: {type: boolean, description: the kind of the plan}
        step_seconds: {type: number}
        image_seconds: {type: number}
        queue_step_seconds: {type: number, description: the mean over a long queue}
        queue_image_seconds: {type: number}
        machines: {type: array, items: {type: string}}
    PlannerOption:
      type: object
      required: [kind, value, title, detail, fits, current, step_seconds, image_seconds, saved, question]
      additionalProperties: false
      properties:
        kind: {enum: [network, add_machine, add_gpu, replace_gpu, ram, format, precision, size]}
        value: {type: string, description: "the id of the network, GPU, format or precision; GiB of RAM; or WxH"}
        machine: {type: string, description: "the machine that changes, if it is only one"}
        title: {type: string}
        detail: {type: string}
        fits: {type: boolean, description: the times are 0 otherwise}
        current: {type: boolean, description: the network of the question}
        step_seconds: {type: number}
        image_seconds: {type: number}
        saved: {type: number, description: "the fraction of the question's step that it saves; negative if it is slower"}
        question: {$ref: "#/components/schemas/PlannerQuestion"}
    PlannerChoice:
      type: object
      required: [id, label, detail]
      additionalProperties: false
      properties:
        id: {type: string}
        label: {type: string}
        detail: {type: string}
    PlannerModel:
      type: object
      description: A model with its usual request.
      required: [id, label, video, width, height, frames, steps, guidance]
      additionalProperties: false
      properties:
        id: {type: string}
        label: {type: string}
        video: {type: boolean}
        causal: {type: boolean, description: the model is made for streams}
        width: {type: integer}
        height: {type: integer}
        frames: {type: integer, description: 0 for a model of images}
        steps: {type: integer}
        guidance: {type: boolean}
    PlannerCatalogue:
      type: object
      required: [gpus, models, formats, precisions, networks, examples, validation]
      additionalProperties: false
      properties:
        gpus:
          type: array
          items:
            type: object
            required: [id, label, group, memory_bytes, tflops, bandwidth_bytes_per_second]
            additionalProperties: false
            properties:
              id: {type: string}
              label: {type: string}
              group: {type: string}
              memory_bytes: {type: integer}
              tflops: {type: number}
              bandwidth_bytes_per_second: {type: number}
        models: {type: array, items: {$ref: "#/components/schemas/PlannerModel"}}
        formats: {type: array, items: {$ref: "#/components/schemas/PlannerChoice"}}
        precisions: {type: array, items: {$ref: "#/components/schemas/PlannerChoice"}}
        networks: {type: array, items: {$ref: "#/components/schemas/PlannerChoice"}}
        examples:
          type: array
          description: The first one is the default question.
          items:
            type: object
            required: [id, label, question]
            additionalProperties: false
            properties:
              id: {type: string}
              label: {type: string}
              question: {$ref: "#/components/schemas/PlannerQuestion"}
        validation:
          type: object
          description: Published step times on one GPU, beside their forecasts.
          required: [headline, median_error, worst_error, rows]
          additionalProperties: false
          properties:
            headline: {type: string}
            median_error: {type: number}
            worst_error: {type: number}
            rows:
              type: array
              items:
                type: object
                required: [gpu, model, size, format, program, source, measured_seconds, forecast_seconds, error]
                additionalProperties: false
                properties:
                  gpu: {type: string}
                  model: {type: string}
                  size: {type: string}
                  format: {type: string}
                  program: {type: string}
                  source: {type: string, description: "an https address, or empty for the project's own measurement"}
                  measured_seconds: {type: number}
                  forecast_seconds: {type: number}
                  error: {type: number, description: forecast / measured - 1}
    PlannerCluster:
      type: object
      required: [question, models]
      additionalProperties: false
      properties:
        question: {$ref: "#/components/schemas/PlannerQuestion"}
        models: {type: array, items: {$ref: "#/components/schemas/PlannerModel"}, description: the choices for cluster_model}
