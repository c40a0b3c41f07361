// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

// Package screen defines how the setup manager describes its state. ComfyUI's
// sidebar and the local page render a Screen and post the ids of its actions.
// All strings are plain text, never markup. The package imports nothing.
package screen

// State names a screen. Renderers expose it as data-setup-state.
type State string

// The states. docs/design/cluster.md describes each one.
const (
	New        State = "new"
	Starting   State = "starting"
	Inviting   State = "inviting"
	Searching  State = "searching"
	Confirming State = "confirming"
	Waiting    State = "waiting"
	Consent    State = "consent"
	Installing State = "installing"
	Ready      State = "ready"
	Paused     State = "paused"
	Failed     State = "failed"
	Removing   State = "removing"
	Removed    State = "removed"
	External   State = "external"
)

// Screen is everything that a renderer shows. It contains no secret.
type Screen struct {
	State State  `json:"state"`
	Title string `json:"title"`
	Text  string `json:"text"`
	// Digits are the six digits that the user compares.
	Digits   string    `json:"digits,omitempty"`
	Progress *Progress `json:"progress,omitempty"`
	Items    []string  `json:"items,omitempty"`
	Problems []Problem `json:"problems,omitempty"`
	// Devices say what each GPU of a sharing PC does now. Progress then describes a running copy.
	Devices []Device `json:"devices,omitempty"`
	Copies  *Copies  `json:"copies,omitempty"`
	// IsSinglePC marks the ready screen of a cluster that consists of this PC's GPUs.
	IsSinglePC bool `json:"single_pc,omitempty"`
	// Actions is never nil.
	Actions []Action `json:"actions"`
}

// Progress describes a long operation. Total is 0 if it is unknown.
type Progress struct {
	Done  int64  `json:"done"`
	Total int64  `json:"total"`
	Text  string `json:"text"`
}

// Device is a GPU and its present work.
type Device struct {
	Name     string `json:"name"`
	Activity string `json:"activity"`
	IsBusy   bool   `json:"busy,omitempty"`
}

// Copies describes the disk space that copies of other PCs' models take. Its buttons are the actions of GroupCopies.
type Copies struct {
	Title string   `json:"title"`
	Lines []string `json:"lines"`
	// IsFolded hides the section until the user opens it.
	IsFolded bool `json:"folded,omitempty"`
}

// GroupCopies is the Group of the actions that belong to Screen.Copies.
const GroupCopies = "copies"

// The severities of a Problem.
const (
	Warning = "warning"
	Error   = "error"
)

// Problem is a cause and its fix.
type Problem struct {
	Severity string `json:"severity"`
	What     string `json:"what"`
	Fix      string `json:"fix"`
}

// The styles of an Action.
const (
	Primary = "primary"
	Danger  = "danger"
)

// Action is a button, a button with a text field, or a checkbox.
type Action struct {
	ID    string `json:"id"`
	Label string `json:"label"`
	Style string `json:"style,omitempty"`
	// Group names the section that shows the action. It is empty for the screen's own buttons.
	Group string `json:"group,omitempty"`
	// Field is a text field whose content is posted as the action's value.
	Field *Field `json:"field,omitempty"`
	// Checked makes the action a checkbox. Posting the id toggles it.
	Checked *bool `json:"checked,omitempty"`
}

// Field describes an action's text field.
type Field struct {
	Label string `json:"label"`
	Value string `json:"value,omitempty"` // the initial text
}
