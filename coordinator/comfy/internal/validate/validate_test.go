// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package validate

import (
	"encoding/json"
	"encoding/json/jsontext"
	"fmt"
	"maps"
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/distorch/distorch/coordinator/comfy/internal/jsonvalue"
	"github.com/distorch/distorch/coordinator/farm/pyjson"
)

// testClasses are classes with what the recorded ones do not have.
func testClasses() map[string]json.RawMessage {
	class := func(required, optional, output, rest string) json.RawMessage {
		return json.RawMessage(fmt.Sprintf(`{"input":{"required":%s,"optional":%s},"output":%s,"name":"x"%s}`, required, optional, output, rest))
	}
	return map[string]json.RawMessage{
		"Source":    class(`{}`, `{}`, `["INT","STRING,FLOAT","*",["a","b"],"MODEL"]`, ``),
		"Sink":      class(`{}`, `{"int":["INT",{"min":0,"max":10}],"float":["FLOAT",{"min":-1.5,"max":1e-05}],"text":["STRING"],"flag":["BOOLEAN"],"any":["*"],"either":["INT,STRING"],"model":["MODEL"],"list":[["a","b",3,true]],"combo":["COMBO",{"options":["x","y"]}],"several":["COMBO",{"options":["x","y"],"multiselect":true}],"remote":["COMBO",{"remote":{"route":"/x"}}],"odd":["THING",{"min":1}]}`, `[]`, `,"output_node":true`),
		"Custom":    class(`{"file":[["a.png"]]}`, `{}`, `["INT"]`, `,"output_node":true,"python_module":"custom_nodes.pack"`),
		"Model3D":   class(`{"file":[["a.obj"],{"file_upload":true}]}`, `{}`, `[]`, `,"output_node":true`),
		"LoadImage": class(`{"image":[["a.png"],{"image_upload":true}]}`, `{}`, `["IMAGE"]`, `,"output_node":true`),
		"Dynamic":   class(`{"mode":["COMFY_DYNAMICCOMBO_V3",{"options":[]}],"images":["COMFY_AUTOGROW_V3",{}]}`, `{}`, `["COMFY_MATCHTYPE_V3"]`, `,"output_node":true`),
		"Slot":      class(`{}`, `{"x":["COMFY_DYNAMICSLOT_V3",{"slotType":"INT","inputs":{"required":{"n":["INT"]}}}]}`, `[]`, `,"output_node":true`),
		"StartLoop": class(`{}`, `{}`, `["INT"]`, ``),
		"PackEnd":   class(`{"x":["*"]}`, `{},"hidden":{"execution_list":["EXECUTION_LIST"]}`, `[]`, `,"output_node":true,"python_module":"custom_nodes.pack"`),
		"Broken":    json.RawMessage(`{"input":7}`),
	}
}

func testValidation(classes map[string]json.RawMessage) *Validator {
	known := map[string]*class{}
	return &Validator{
		class: func(name string) (c *class, err error) {
			if c, ok := known[name]; ok {
				return c, nil
			}
			if info, ok := classes[name]; ok {
				c, err = readClass(name, info)
				known[name] = c
			}
			return c, err
		},
		replacements:   func() map[string]Replacement { return nil },
		hasFile:        func(name string) bool { return name == "sub/up.png" || name == "made.png [output]" },
		explainMissing: func(class string) string { return "no worker has " + class },
	}
}

// outcome is what validation says of a prompt, in one line an error.
func outcome(t testing.TB, prompt string) string {
	t.Helper()
	c, refused, err := testValidation(testClasses()).Check(mustCompact(t, []byte(prompt)), func(string) bool { return true })
	if err != nil {
		return "500 " + err.Error()
	}
	var b strings.Builder
	errors := &jsonvalue.Object{}
	if refused != nil {
		fmt.Fprintf(&b, "400 %s: %s [%s]", refused.Kind, refused.Message, refused.Details)
		if refused.Nodes != nil {
			errors = refused.Nodes
		}
	} else {
		fmt.Fprintf(&b, "200 %s outputs %v", c.Shown, c.Outputs)
		if string(c.Graph) != string(c.Shown) {
			fmt.Fprintf(&b, " worker's %s", c.Graph)
		}
		for _, ch := range c.Choices {
			fmt.Fprintf(&b, " %s.%s=%s", ch.Class, ch.Input, ch.Value)
		}
		errors = c.NodeErrors
	}
	for _, n := range errors.Members() {
		o, _ := jsonvalue.ReadObject(n.Value)
		all, _ := jsonvalue.Elements(jsonvalue.Get(o, "errors"))
		for _, e := range all {
			o, _ := jsonvalue.ReadObject(e)
			kind, _ := jsonvalue.AsText(jsonvalue.Get(o, "type"))
			details, _ := jsonvalue.AsText(jsonvalue.Get(o, "details"))
			fmt.Fprintf(&b, "\n%s %s: %s", n.Name, kind, details)
		}
	}
	return b.String()
}

// sink is a prompt of one Sink with some inputs, and a Source.
func sink(inputs string) string {
	return `{"s":{"class_type":"Source","inputs":{}},"k":{"class_type":"Sink","inputs":{` + inputs + `}}}`
}

func TestValidation(t *testing.T) {
	bad := "400 prompt_outputs_failed_validation: Prompt outputs failed validation "
	good := func(inputs string) string { return "200 " + sink(inputs) + " outputs [k]" }
	for _, tc := range []struct{ name, prompt, want string }{
		{"nothing", `{}`, "400 prompt_no_outputs: Prompt has no outputs []"},
		{"an empty text", `""`, "500 prompt is a text, not an object"},
		{"a text", `"x"`, "500 prompt is a text, not an object"},
		{"a list", `[1]`, "500 prompt is a list, not an object"},
		{"a number", `7`, "500 prompt is a number, not an object"},
		{"a node that is a number", `{"1":5}`, "500 node 1 is a number, not an object"},
		{"a node that is a list", `{"1":[]}`, "400 missing_node_type: Node 'ID #1' has no class_type. The workflow may be corrupted or a custom node is missing. [Node ID '#1']"},
		{"a class that is a number", `{"1":{"class_type":5}}`, "400 missing_node_type: Node '5' not found. The custom node may not be installed. [Node ID '#1': no worker has 5]"},
		{"a class that is a list", `{"1":{"class_type":[]}}`, "500 class_type of node 1 is a list, not a string"},
		{"a class that cannot be read", `{"1":{"class_type":"Broken"}}`, "400 missing_node_type: Node 'Broken' not found. The custom node may not be installed. [Node ID '#1': its worker describes it in a way that cannot be read: object_info of Broken: input: a number where an object is expected]"},
		{"no output node", `{"1":{"class_type":"Source","inputs":{}}}`, "400 prompt_no_outputs: Prompt has no outputs []"},
		{"an output without inputs", `{"1":{"class_type":"Sink"}}`, bad + "[Exception when validating node: 'inputs']\n1 exception_during_validation: 'inputs'"},
		{"inputs that are null", `{"1":{"class_type":"Sink","inputs":null}}`, bad + "[Exception when validating node: argument of type 'NoneType' is not iterable]\n1 exception_during_validation: argument of type 'NoneType' is not iterable"},
		{"inputs that are a list", `{"1":{"class_type":"LoadImage","inputs":[]}}`, bad + "[Required input is missing: image]\n1 required_input_missing: image"},

		{"conversions", sink(`"int":"7","float":0,"text":5,"flag":"false"`), good(`"int":7,"float":0.0,"text":"5","flag":true`)},
		{"the rest is left as it is", sink(`"unknown":1.50,"any":{"a":1}`), good(`"unknown":1.50,"any":{"a":1}`)},
		{"bounds are included", sink(`"int":10,"float":-1.5`), good(`"int":10,"float":-1.5`)},
		{"too small", sink(`"float":-1.6`), bad + "[Value -1.6 smaller than min of -1.5: float]\nk value_smaller_than_min: float"},
		{"too big", sink(`"float":"1e-4"`), bad + "[Value 0.0001 bigger than max of 1e-05: float]\nk value_bigger_than_max: float"},
		{"far too big", sink(`"int":18446744073709551616`), bad + "[Value 18446744073709551616 bigger than max of 10: int]\nk value_bigger_than_max: int"},
		{"a bound of what is no number", sink(`"odd":"x"`), bad + "[Exception when validating node: '<' not supported between instances of 'str' and 'int']\nk exception_during_validation: '<' not supported between instances of 'str' and 'int'"},
		{"infinity exceeds a bound", sink(`"float":"inf"`), bad + "[Value inf bigger than max of 1e-05: float]\nk value_bigger_than_max: float"},
		{"NaN exceeds no bound", sink(`"float":NaN,"text":-Infinity`), good(`"float":` + pyjson.NaN + `,"text":"-inf"`)},
		{"NaN is in no list", sink(`"combo":NaN`), bad + "[Value not in list: combo: nan not in ['x', 'y']]\nk value_not_in_list: combo: nan not in ['x', 'y']"},

		{"in a list", sink(`"list":"b","combo":"y"`), good(`"list":"b","combo":"y"`) + " Sink.list=b Sink.combo=y"},
		{"as equal as Python has it", sink(`"list":1`), good(`"list":1`)},
		{"not in a list", sink(`"list":"c"`), bad + "[Value not in list: list: 'c' not in ['a', 'b', 3, True]]\nk value_not_in_list: list: 'c' not in ['a', 'b', 3, True]"},
		{"not in a combo", sink(`"combo":5`), bad + "[Value not in list: combo: 5 not in ['x', 'y']]\nk value_not_in_list: combo: 5 not in ['x', 'y']"},
		{"several of a list", sink(`"several":{"__value__":["x","y"]}`), "200 " + sink(`"several":["x","y"]`) + " outputs [k] worker's " + sink(`"several":{"__value__":["x","y"]}`) + " Sink.several=x Sink.several=y"},
		{"a list that the client fetches", sink(`"remote":"whatever"`), good(`"remote":"whatever"`)},
		{"a wrapped text", sink(`"text":{"__value__":["s",0]}`), good(`"text":"['s', 0]"`)},

		{"a link of the same type", sink(`"int":["s",0]`), good(`"int":["s",0]`)},
		{"one of two types", sink(`"text":["s",1],"float":["s",1],"either":["s",1]`), good(`"text":["s",1],"float":["s",1],"either":["s",1]`)},
		{"any type", sink(`"model":["s",2],"any":["s",4]`), good(`"model":["s",2],"any":["s",4]`)},
		{"a list's type", sink(`"combo":["s",3]`), good(`"combo":["s",3]`)},
		{"a slot from the end", sink(`"model":["s",-1]`), good(`"model":["s",-1]`)},
		{"a slot that is true", sink(`"text":["s",true]`), good(`"text":["s",true]`)},
		{"a slot that is no integer", sink(`"text":["s",1.0]`), bad + "[Exception when validating node: tuple indices must be integers or slices, not float]\nk exception_during_validation: tuple indices must be integers or slices, not float"},
		{"a slot far out", sink(`"text":["s",99999999999999999999]`), bad + "[Exception when validating node: tuple index out of range]\nk exception_during_validation: tuple index out of range"},
		{"another type", sink(`"model":["s",3]`), bad + "[Return type mismatch between linked nodes: model, received_type(['a', 'b']) mismatch input_type(MODEL)]\nk return_type_mismatch: model, received_type(['a', 'b']) mismatch input_type(MODEL)"},
		{"a link to a number", sink(`"any":[7,0]`), bad + "[Exception when validating node: 7]\nk exception_during_validation: 7"},
		{"a link to a list", sink(`"any":[[],0]`), bad + "[Exception when validating node: unhashable type: 'list']\nk exception_during_validation: unhashable type: 'list'"},
		{"an empty link", sink(`"any":[]`), bad + "[Bad linked input, must be a length-2 list of [node_id, slot_index]: any]\nk bad_linked_input: any"},

		{"a file of the list", `{"1":{"class_type":"LoadImage","inputs":{"image":"a.png"}}}`, `200 {"1":{"class_type":"LoadImage","inputs":{"image":"a.png"}}} outputs [1] LoadImage.image=a.png`},
		{"an uploaded file", `{"1":{"class_type":"LoadImage","inputs":{"image":"sub/up.png"}}}`, `200 {"1":{"class_type":"LoadImage","inputs":{"image":"sub/up.png"}}} outputs [1] LoadImage.image=sub/up.png`},
		{"a file made before", `{"1":{"class_type":"LoadImage","inputs":{"image":"made.png [output]"}}}`, `200 {"1":{"class_type":"LoadImage","inputs":{"image":"made.png [output]"}}} outputs [1] LoadImage.image=made.png [output]`},
		{"a file outside", `{"1":{"class_type":"LoadImage","inputs":{"image":"../up.png"}}}`, bad + "[Custom validation failed for node: image - Invalid image file: ../up.png]\n1 custom_validation_failed: image - Invalid image file: ../up.png"},
		{"a file that a class leaves to the list", `{"1":{"class_type":"Model3D","inputs":{"file":"b.obj"}}}`, bad + "[Value not in list: file: 'b.obj' not in ['a.obj']]\n1 value_not_in_list: file: 'b.obj' not in ['a.obj']"},
		{"such a file, uploaded", `{"1":{"class_type":"Model3D","inputs":{"file":"sub/up.png"}}}`, `200 {"1":{"class_type":"Model3D","inputs":{"file":"sub/up.png"}}} outputs [1] Model3D.file=sub/up.png`},
		{"a node pack checks for itself", `{"1":{"class_type":"Custom","inputs":{"file":"b.png"}}}`, `200 {"1":{"class_type":"Custom","inputs":{"file":"b.png"}}} outputs [1]`},
		{"dynamic inputs", `{"s":{"class_type":"Source","inputs":{}},"1":{"class_type":"Dynamic","inputs":{"mode":"a","mode.x":["s",0]}}}`, `200 {"s":{"class_type":"Source","inputs":{}},"1":{"class_type":"Dynamic","inputs":{"mode":"a","mode.x":["s",0]}}} outputs [1]`},
		{"a dynamic input that leads nowhere", `{"1":{"class_type":"Dynamic","inputs":{"images.0":["s",0]}}}`, bad + "[Exception when validating node: 's']\n1 exception_during_validation: 's'"},
		{"a node that is its own input", `{"1":{"class_type":"Dynamic","inputs":{"images.x":["1",0]}}}`, bad + "[Dependency cycle detected: 1 (Dynamic) -> 1 (Dynamic)]\n1 dependency_cycle: 1 (Dynamic) -> 1 (Dynamic)"},
		{"an unconnected slot", `{"1":{"class_type":"Slot","inputs":{}}}`, `200 {"1":{"class_type":"Slot","inputs":{}}} outputs [1]`},
		{"a connected slot", `{"s":{"class_type":"Source","inputs":{}},"1":{"class_type":"Slot","inputs":{"x":["s",0]}}}`, bad + "[Required input is missing: n]\n1 required_input_missing: n"},
		{"a loop that a node pack may close", `{"1":{"class_type":"StartLoop","inputs":{}},"2":{"class_type":"PackEnd","inputs":{"x":["1",0]}}}`, `200 {"1":{"class_type":"StartLoop","inputs":{}},"2":{"class_type":"PackEnd","inputs":{"x":["1",0]}}} outputs [2]`},
		{"one output of two", `{"s":{"class_type":"Source","inputs":{}},"1":{"class_type":"Custom","inputs":{"file":"a.png"}},"2":{"class_type":"Custom","inputs":{}}}`,
			`200 {"s":{"class_type":"Source","inputs":{}},"1":{"class_type":"Custom","inputs":{"file":"a.png"}},"2":{"class_type":"Custom","inputs":{}}} outputs [1] Custom.file=a.png` + "\n2 required_input_missing: file"},
	} {
		t.Run(tc.name, func(t *testing.T) {
			if d := cmp.Diff(tc.want, outcome(t, tc.prompt)); d != "" {
				t.Errorf("(-want +got):\n%s", d)
			}
		})
	}
}

// chain is n nodes in a row, the last an output.
func chain(n int, closed bool) string {
	var b strings.Builder
	b.WriteByte('{')
	for i := range n {
		inputs := `{}`
		if i > 0 {
			inputs = fmt.Sprintf(`{"images.x":["%d",0]}`, i-1)
		} else if closed {
			inputs = fmt.Sprintf(`{"images.x":["%d",0]}`, n-1)
		}
		fmt.Fprintf(&b, `"%d":{"class_type":"Dynamic","inputs":%s},`, i, inputs)
	}
	return strings.TrimSuffix(b.String(), ",") + "}"
}

// TestChainsAndCycles: a chain of any length that a stack holds is valid, a longer
// one and a cycle are not, and no node is said to be wrong.
func TestChainsAndCycles(t *testing.T) {
	const nothing = "400 prompt_outputs_failed_validation: Prompt outputs failed validation [" // then a line for each output
	for _, tc := range []struct {
		n      int
		closed bool
		want   string
	}{{1000, false, "200 "}, {3, true, nothing}, {1000, true, nothing}} {
		if got := outcome(t, chain(tc.n, tc.closed)); !strings.HasPrefix(got, tc.want) || strings.Contains(got, "dependency_cycle") != tc.closed {
			t.Errorf("chain of %d, closed %v: %.200s", tc.n, tc.closed, got)
		}
	}
	// Asked for from its far end first, as a map of Python may have it.
	v := testValidation(testClasses())
	_, refused, err := v.Check(mustCompact(t, []byte(chain(3*deepest, false))), func(id string) bool { return id == fmt.Sprint(3*deepest-1) })
	if err != nil || refused == nil || refused.Kind != "prompt_outputs_failed_validation" {
		t.Errorf("a chain of %d: %v, %v", 3*deepest, refused, err)
	}
}

// TestManyErrorsAreBounded: every output with every node before it would be more
// than a machine holds.
func TestManyErrorsAreBounded(t *testing.T) {
	const n = 20_000
	var b strings.Builder
	b.WriteString(`{"bad":{"class_type":"Custom","inputs":{}}`)
	for i := range n {
		fmt.Fprintf(&b, `,"%d":{"class_type":"Custom","inputs":{"file":["bad",0]}}`, i)
	}
	b.WriteByte('}')
	_, refused, err := testValidation(testClasses()).Check(mustCompact(t, []byte(b.String())), func(string) bool { return true })
	if err != nil || refused == nil {
		t.Fatal(refused, err)
	}
	if size := len(refused.Body()); size > 10<<20 {
		t.Errorf("an answer of %d bytes", size)
	}
}

func TestPartialTargets(t *testing.T) {
	prompt := mustCompact(t, []byte(`{"12":{"class_type":"Sink","inputs":{}},"3":{"class_type":"Sink","inputs":{}}}`))
	for targets, want := range map[string]string{
		`["3"]`: "[3]", `["3","12","9"]`: "[12 3]", `"123"`: "[12 3]", `{"12":0}`: "[12]", `[]`: "none", `[3]`: "none", `5`: "err", `true`: "err",
	} {
		got := "none"
		choose, err := Wanted(jsontext.Value(targets))
		if err != nil {
			got = "err"
		} else if c, _, _ := testValidation(testClasses()).Check(prompt, choose); c != nil {
			got = fmt.Sprint(c.Outputs)
		}
		if got != want {
			t.Errorf("targets %s: %s, want %s", targets, got, want)
		}
	}
}

// TestReplacedClasses: a class that is gone is read as the one that took its place.
func TestReplacedClasses(t *testing.T) {
	classes := testClasses()
	classes["New"] = json.RawMessage(`{"input":{"required":{"b":["INT"],"way":["STRING"]}},"output":["INT","STRING"],"name":"New"}`)
	known := map[string]Replacement{}
	if err := json.Unmarshal([]byte(`{
 "Old":{"new_node_id":"New","old_widget_ids":["a"],"input_mapping":[{"new_id":"b","old_id":"a"},{"new_id":"way","set_value":"up"}],"output_mapping":[{"new_idx":1,"old_idx":0}]},
 "Sink ":{"new_node_id":"Sink","old_widget_ids":null,"input_mapping":null,"output_mapping":null},
 "Source":{"new_node_id":"New","input_mapping":null,"output_mapping":null}}`), &known); err != nil {
		t.Fatal(err)
	}
	for _, tc := range []struct{ name, prompt, want string }{
		{
			"inputs, values and outputs", `{"o":{"class_type":"Old","inputs":{"a":3,"gone":1},"_meta":{"title":"x"}},"k":{"class_type":"Sink ","inputs":{"text":["o",0],"int":["s",0]}},"s":{"class_type":"Source","inputs":{}}}`,
			`{"o":{"class_type":"New","inputs":{"b":3,"way":"up"},"_meta":{"title":"x"}},"k":{"class_type":"Sink","inputs":{"text":["o",1],"int":["s",0]}},"s":{"class_type":"Source","inputs":{}}}`,
		},
		{"an input that is missing", `{"o":{"class_type":"Old","inputs":{}},"k":{"class_type":"Sink","inputs":{"text":["o",0]}}}`, ""},
		{"one that nothing replaced", `{"k":{"class_type":"Sink ","inputs":{}},"x":{"class_type":"Lost","inputs":{}}}`, ""},
	} {
		v := testValidation(classes)
		v.replacements = func() map[string]Replacement { return known }
		c, refused, err := v.Check(mustCompact(t, []byte(tc.prompt)), func(string) bool { return true })
		switch {
		case err != nil:
			t.Errorf("%s: %v", tc.name, err)
		case tc.want == "" && refused == nil:
			t.Errorf("%s: accepted", tc.name)
		case tc.want != "" && refused != nil:
			t.Errorf("%s: %s", tc.name, refused.Body())
		case tc.want != "":
			if d := cmp.Diff(tc.want, string(c.Graph)); d != "" {
				t.Errorf("%s: %s", tc.name, d)
			}
		}
	}
}

// TestPacksJudge: what a node pack allows cannot be seen from outside.
func TestPacksJudge(t *testing.T) {
	classes := testClasses()
	classes["Combine"] = json.RawMessage(`{"input":{"required":{"images":["IMAGE"],"frame_rate":["FLOAT",{"min":1,"max":60}]}},"output":["FILES"],"output_node":true,"python_module":"custom_nodes.video"}`)
	classes["Bypass"] = json.RawMessage(`{"input":{},"output":["FLOW"],"python_module":"custom_nodes.loops"}`)
	classes["AnyOf"] = json.RawMessage(`{"input":{"required":{"v":["IMAGE,*"]}},"output":[],"output_node":true,"python_module":"comfy_extras.nodes_x"}`)
	classes["CustomCombo"] = json.RawMessage(`{"input":{"required":{"choice":["COMBO",{"options":[]}]}},"output":["STRING"],"output_node":true,"python_module":"comfy_extras.nodes_logic"}`)
	classes["Loader"] = json.RawMessage(`{"input":{"required":{"name":[["flux/dev.safetensors","wan\\x.gguf"]]}},"output":["MODEL"],"output_node":true,"python_module":"nodes"}`)
	for _, tc := range []struct{ name, node, want string }{
		{"an INT where FLOAT is listed", `"Combine","inputs":{"images":["s",0],"frame_rate":["s",0]}`, ""},
		{"beyond the bounds", `"Combine","inputs":{"images":["s",0],"frame_rate":0.5}`, ""},
		{"no number", `"Combine","inputs":{"images":["s",0],"frame_rate":"x"}`, "invalid_input_type"},
		{"a slot that is not listed", `"Sink","inputs":{"model":["b",7]}`, ""},
		{"such a slot of ComfyUI's own", `"Sink","inputs":{"model":["s",7]}`, "exception_during_validation"},
		{"* among the types", `"AnyOf","inputs":{"v":["s",0]}`, ""},
		{"a list that the class checks", `"CustomCombo","inputs":{"choice":"mine"}`, ""},
		{"slashes of Windows", `"Loader","inputs":{"name":"flux\\dev.safetensors"}`, ""},
		{"slashes of Linux", `"Loader","inputs":{"name":"wan/x.gguf"}`, ""},
		{"another file", `"Loader","inputs":{"name":"wan/y.gguf"}`, "value_not_in_list"},
	} {
		prompt := `{"s":{"class_type":"Source","inputs":{}},"b":{"class_type":"Bypass","inputs":{}},"k":{"class_type":` + tc.node + `}}`
		c, refused, err := testValidation(classes).Check(mustCompact(t, []byte(prompt)), func(string) bool { return true })
		switch {
		case err != nil:
			t.Errorf("%s: %v", tc.name, err)
		case refused == nil != (tc.want == "") || refused != nil && !strings.Contains(string(refused.Body()), tc.want):
			t.Errorf("%s: want %q, got %+v", tc.name, tc.want, refused)
		case refused == nil && strings.HasPrefix(tc.name, "slashes") && (len(c.Choices) != 1 || !strings.Contains(string(c.Graph), string(jsonvalue.Text(c.Choices[0].Value)))):
			t.Errorf("%s: %s with %v", tc.name, c.Graph, c.Choices)
		}
	}
}

// recordedClasses returns the class definitions that were recorded from a real ComfyUI.
func recordedClasses(t testing.TB) (classes []json.RawMessage) {
	t.Helper()
	var recording []struct {
		Response struct{ Body map[string]json.RawMessage }
	}
	raw, err := os.ReadFile("../../testdata/recordings/object-info.json")
	if err == nil {
		err = json.Unmarshal(raw, &recording)
	}
	if err != nil {
		t.Fatal(err)
	}
	for _, item := range recording {
		for _, name := range slices.Sorted(maps.Keys(item.Response.Body)) {
			classes = append(classes, item.Response.Body[name])
		}
	}
	return classes
}

// FuzzObjectInfo: what a worker says of a class is read or refused.
func FuzzObjectInfo(f *testing.F) {
	for _, info := range recordedClasses(f) {
		f.Add([]byte(info))
	}
	for _, info := range testClasses() {
		f.Add([]byte(info))
	}
	f.Fuzz(func(t *testing.T, info []byte) {
		c, err := readClass("X", info)
		if err != nil {
			return
		}
		v := testValidation(nil)
		v.class = func(string) (*class, error) { c.output = true; return c, nil }
		if _, _, err := v.Check(jsontext.Value(`{"1":{"class_type":"X","inputs":{"a":1,"image":"b","model":["1",0]}}}`), func(string) bool { return true }); err != nil {
			t.Fatal(err)
		}
	})
}

func mustCompact(t testing.TB, raw []byte) jsontext.Value {
	t.Helper()
	v, err := jsonvalue.Compact(raw)
	if err != nil {
		t.Fatal(err)
	}
	return v
}
