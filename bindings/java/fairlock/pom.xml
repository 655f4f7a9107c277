<?xml version="1.0" encoding="UTF-8"?>
<project xmlns="http://maven.apache.org/POM/4.0.0"
         xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance"
         xsi:schemaLocation="http://maven.apache.org/POM/4.0.0 https://maven.apache.org/xsd/maven-4.0.0.xsd">
  <modelVersion>4.0.0</modelVersion>

  <parent>
    <groupId>io.fairlock</groupId>
    <artifactId>fairlock-parent</artifactId>
    <version>0.1.0</version>
  </parent>

  <artifactId>fairlock</artifactId>
  <name>fairlock</name>
  <description>The fairlock client and embedded server</description>

  <properties>
    <maven.compiler.failOnWarning>true</maven.compiler.failOnWarning>
    <!-- Has a directory with the native library for each Rust target. -->
    <fairlock.libraries>${project.build.directory}/libraries</fairlock.libraries>
  </properties>

  <build>
    <resources>
      <resource>
        <directory>${fairlock.libraries}</directory>
        <targetPath>io/fairlock/native</targetPath>
      </resource>
      <resource>
        <directory>../../..</directory>
        <targetPath>META-INF</targetPath>
        <includes>
          <include>LICENSE-*</include>
          <include>docs/**/*.md</include>
        </includes>
      </resource>
    </resources>
    <plugins>
      <plugin>
        <artifactId>maven-failsafe-plugin</artifactId>
      </plugin>
      <plugin>
        <artifactId>maven-source-plugin</artifactId>
        <configuration>
          <excludeResources>true</excludeResources>
        </configuration>
      </plugin>
    </plugins>
  </build>

  <profiles>
    <!-- Builds the host's library, unless -Dfairlock.libraries names prebuilt ones. -->
    <profile>
      <id>build-library</id>
      <activation>
        <property><name>!fairlock.libraries</name></property>
      </activation>
      <build>
        <plugins>
          <plugin>
            <groupId>org.codehaus.mojo</groupId>
            <artifactId>exec-maven-plugin</artifactId>
            <executions>
              <execution>
                <phase>generate-resources</phase>
                <goals><goal>exec</goal></goals>
                <configuration>
                  <executable>bash</executable>
                  <arguments>
                    <argument>../native/build.sh</argument>
                    <argument>${fairlock.libraries}</argument>
                  </arguments>
                </configuration>
              </execution>
            </executions>
          </plugin>
        </plugins>
      </build>
    </profile>
  </profiles>
</project>
