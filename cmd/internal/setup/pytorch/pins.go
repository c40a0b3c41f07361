// Copyright The distorch authors.
// SPDX-License-Identifier: Apache-2.0

package pytorch

const (
	uvVersion = "0.14.1"
	// pythonVersion is the newest Python on which ComfyUI's requirements install. PyTorch has wheels for it
	// since 2.9, so another PC's older PyTorch cannot be matched.
	pythonVersion = "3.14"
)

// uvWheels are uv's own wheels on PyPI, for the platforms that PyTorch supports. This command lists them:
//
//	echo uv==VERSION | uv pip compile - --universal --format pylock.toml
var uvWheels = map[string]wheel{
	"darwin/arm64": {
		url:    "https://files.pythonhosted.org/packages/50/72/f66fb4a716e362b96c8b25d49a7eb8277a8d58ade4ec0d5bd647daafefcd/uv-0.14.1-py3-none-macosx_11_0_arm64.whl",
		sha256: "af572daf13d1b8c83e5cb89e44ce5fd59e38df33a7a65945f9714e7b762f2912",
		size:   15094125,
	},
	"linux/amd64": {
		url:    "https://files.pythonhosted.org/packages/15/9f/dc610a9aea502173be20fa8a5e1f0464f04db589eff638a5f0736ee29c8d/uv-0.14.1-py3-none-manylinux2014_x86_64.manylinux_2_17_x86_64.whl",
		sha256: "95742d9e737d89a0e196341fa93908a31714da6a1f1473dfac493e2ff2860c32",
		size:   17938833,
	},
	"linux/arm64": {
		url:    "https://files.pythonhosted.org/packages/ba/57/61590b76fe4d4bb3d958d1ca31a1274d0e6aa86b6015fc17b3506febd1dc/uv-0.14.1-py3-none-manylinux_2_28_aarch64.whl",
		sha256: "a0a50e23316773a952bc29f689855e59d068d6f6be43501ada6aa2ddc873be44",
		size:   17313627,
	},
	"windows/amd64": {
		url:    "https://files.pythonhosted.org/packages/0f/a9/930e960d7fa57a5df554d8043ab675161e6f3b976457b6b93ecdc1b19296/uv-0.14.1-py3-none-win_amd64.whl",
		sha256: "e3a5aa95b90f52e58ce0b9ae0bb35651c576b5ac3086ac761ef08170efb6c469",
		size:   16097443,
	},
}
