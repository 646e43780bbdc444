// The rules for `.ci/check-web`.

module.exports = [
  { ignores: ["**/{api,cluster,dom,drawing,editor,explain,keys,live,log,main,rates,shards}.js"] },
  require("@eslint/js").configs.recommended,
  { files: ["**/*.js"], languageOptions: { globals: require("globals").browser } },
  { files: ["**/*.cjs"], languageOptions: { globals: require("globals").node } },
];
