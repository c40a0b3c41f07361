// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package comfy

import (
	"encoding/json/jsontext"
	"net/http"
)

// The feature flags that both the server and a client announce.
const (
	previewMetadataFlag = "supports_preview_metadata"
	textMetadataFlag    = "supports_progress_text_metadata"
)

// pageFlags are the feature flags that configure only the web page, and need no route of the server. They are taken from
// the worker that provides the page. Any other flag of a worker may announce a route that the endpoint lacks.
func pageFlags() []string {
	return []string{
		"show_signin_button", "enable_telemetry", "partner_run_gate_enabled", "partner_node_token", "local_web_sso", "local_mcp_connect",
		"comfy_api_base_url", "comfy_platform_base_url", "firebase_env",
	}
}

// showFeatures is GET /features.
func (s *Server) showFeatures(w http.ResponseWriter, _ *http.Request) {
	answer(w, http.StatusOK, s.features())
}

// features returns the endpoint's feature flags. A client reloads the node classes when it reconnects and finds another
// server_boot_id. That id therefore follows the classes, which change with the workers and not with a restart.
func (s *Server) features() jsontext.Value {
	flags := fields(previewMetadataFlag, true, textMetadataFlag, true, "max_upload_size", s.cfg.MaxUploadBytes, "node_replacements", true,
		"assets", false, "deploy_to_cloud", false, "server_boot_id", s.cat.Digest())
	ofWorker, _ := readObject(s.cfg.Backend.Stats().Features)
	for _, name := range pageFlags() {
		if value, ok := ofWorker.Get(name); ok {
			flags.Set(name, value)
		}
	}
	return flags.JSON()
}

// refuseAssets answers the routes of ComfyUI's assets system as a ComfyUI does in which it is turned off.
func refuseAssets(w http.ResponseWriter, _ *http.Request) {
	const message = "The remote worker endpoint has no assets system. Use /api/jobs, /api/view and /api/upload/image instead."
	answer(w, http.StatusServiceUnavailable, fields("error", fields("code", "SERVICE_DISABLED", "message", message, "details", &object{})).JSON())
}
